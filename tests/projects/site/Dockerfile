FROM busybox
ARG MEGABYTES
RUN dd if=/dev/urandom of=/ballast bs=1000000 count=$MEGABYTES
COPY version /www/index.html
CMD ["httpd", "-f", "-h", "/www"]
