FROM busybox
COPY version /www/index.html
