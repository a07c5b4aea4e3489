FROM rust:1.100-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends libclang-dev
WORKDIR /src
COPY . .
ARG QUORATE_COMMIT
# Use the same command and profile as scripts/lib/common.sh, whose build the tests run.
RUN --mount=type=cache,target=/src/target cargo build --locked --release -p quorate-cli --bin quorate \
    && install -D target/release/quorate /out/bin/quorate

FROM debian:bookworm-slim
# Existing volumes belong to the id 999. OpenShift and `docker run --user` choose another user, in
# the group 0.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --system --uid 999 --home-dir /var/lib/quorate quorate \
    && install -d -o quorate -g root -m 775 /var/lib/quorate
COPY --from=build /out/bin/quorate /usr/bin/quorate
# Kubernetes can verify `runAsNonRoot` only for a number.
USER 999
ENV HOME=/var/lib/quorate
WORKDIR /var/lib/quorate
ENTRYPOINT ["quorate"]
