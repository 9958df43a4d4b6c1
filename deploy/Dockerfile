# docker build --file deploy/Dockerfile --tag tailwater . ; from the repository alone. The image holds the program and the
# libraries that it loads, and nothing else: no shell, no package manager.
FROM rust:1.100.1-trixie AS build
RUN apt-get update \
 && apt-get install --yes --no-install-recommends libclang1 libclang-common-19-dev protobuf-compiler \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /src
# The toolchain of this image, without the parts that only developers need.
ENV RUSTUP_TOOLCHAIN=1.100.1
COPY . .
# The commit that `tailwater --version` names: --build-arg TAILWATER_COMMIT=$(git rev-parse --short=12 HEAD)
ARG TAILWATER_COMMIT=
# The first build compiles RocksDB, which is kept for the next.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/root/.cache/tailwater \
    --mount=type=cache,target=/src/target \
    make build \
 && strip --strip-debug -o /tailwater target/release/tailwater
RUN deploy/rootfs.sh make /tailwater /rootfs && deploy/rootfs.sh try /rootfs

FROM scratch
COPY --from=build /rootfs /
ENV PATH=/usr/bin
USER 65532:65532
# `serve` puts its data there when no flag says otherwise.
WORKDIR /var/lib/tailwater
# Clients, other nodes, and metrics with health where --listen-metrics-urls says so.
EXPOSE 2379 2380 2381
# By the name etcd it takes etcd's own command line: `command: [etcd]`.
ENTRYPOINT ["tailwater"]
