FROM debian:bookworm-slim
RUN apt-get update && \
    apt-get install --yes --no-install-recommends postgresql pgbackrest && \
    rm -rf /var/lib/apt/lists/* && \
    mkdir /data /repository && chown postgres /data /repository
COPY start.sh /start.sh
COPY pgbackrest.conf /etc/pgbackrest/pgbackrest.conf
ENV PGHOST=/data PGBACKREST_STANZA=main
USER postgres
# PostgreSQL then closes its sessions, and archives the last of its log before it exits.
STOPSIGNAL SIGINT
CMD ["sh", "/start.sh"]
