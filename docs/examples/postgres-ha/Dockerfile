ARG BASE=debian:bookworm-slim
FROM ${BASE}
RUN apt-get update && \
    apt-get install --yes --no-install-recommends postgresql patroni python3-consul haproxy && \
    rm -rf /var/lib/apt/lists/* && \
    mkdir /data && chown postgres /data
COPY start.sh /start.sh
ENV PATRONICTL_CONFIG_FILE=/patroni.yml
USER postgres
CMD ["sh", "/start.sh"]
