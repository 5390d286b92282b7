ARG BASE=busybox
FROM ${BASE}
WORKDIR /data
COPY cgi-bin /www/cgi-bin
EXPOSE 80
CMD ["httpd", "-f", "-v", "-p", "80", "-h", "/www"]
