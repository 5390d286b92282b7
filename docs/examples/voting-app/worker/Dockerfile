ARG BASE=busybox
FROM ${BASE}
COPY worker.sh /worker.sh
CMD ["sh", "/worker.sh"]
