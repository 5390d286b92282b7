ARG BASE=busybox
FROM ${BASE}
COPY cgi-bin /srv/cgi-bin
EXPOSE 80
CMD ["httpd", "-f", "-v", "-p", "80", "-h", "/srv"]
