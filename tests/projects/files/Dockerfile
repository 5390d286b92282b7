FROM busybox
# A volume starts with these files, but a bind mount hides them.
RUN for dir in anonymous data declared named public scripts; do \
      mkdir -p /app/$dir && echo image >/app/$dir/from-image; \
    done
VOLUME /app/declared
