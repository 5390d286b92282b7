FROM busybox AS chosen
ARG FROM_DOTENV
ENV BUILT_WITH=$FROM_DOTENV
RUN --mount=type=secret,id=token mkdir /app && md5sum /run/secrets/token >/app/token.md5

FROM chosen
ENV BUILT_WITH=wrong-target
