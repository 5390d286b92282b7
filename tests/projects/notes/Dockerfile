FROM busybox
ARG THEME
COPY cgi-bin /srv/cgi-bin
CMD ["sh", "-c", "test \"$GREETING\" != crash && exec httpd -f -p 8000 -h /srv"]
