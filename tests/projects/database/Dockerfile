# Like the official image, this starts as root and takes ownership of the data directory.
FROM postgres:lab
USER 0
COPY --from=busybox /bin /bin
RUN printf '#!/bin/sh\ngrep -q ready /var/lib/postgresql/data/postmaster.pid\n' >/bin/pg_isready \
    && chmod +x /bin/pg_isready
ARG VERSION
ENV VERSION=$VERSION
VOLUME /var/lib/postgresql/data
STOPSIGNAL SIGINT
CMD ["sh", "-c", "chown 999 /var/lib/postgresql/data && exec start-stop-daemon -S -c 999:999 -x /start"]
