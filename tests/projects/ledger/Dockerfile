FROM busybox:latest
COPY release /etc/release
