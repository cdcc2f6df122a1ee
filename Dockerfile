# Builds the binary in a container, which needs access to an image registry. Without a registry, use
# scripts/image: it makes the same image from a binary built on this machine.
FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN RUSTFLAGS='-C target-feature=+crt-static --cfg getrandom_backend="linux_getrandom"' \
    cargo build --release --locked --target "$(uname -m)-unknown-linux-gnu" \
 && cp "target/$(uname -m)-unknown-linux-gnu/release/pohmelfs" /pohmelfs \
 && strip /pohmelfs \
 && mkdir -p /image/usr/bin /image/sbin \
 && scripts/helpers/notices /image/usr/share/doc/pohmelfs \
 && mkdir -m 1777 /image/tmp /image/data /image/keys \
 && ln -s /pohmelfs /image/usr/bin/pohmelfs \
 && ln -s /pohmelfs /image/sbin/umount.fuse.pohmelfs

# A new volume gets the mode of its directory in the image, so the servers can run as any user.
FROM scratch
COPY --from=build /image /
COPY --from=build /pohmelfs /pohmelfs
COPY cluster-configs/compose /etc/pohmelfs
ENV PATH=/usr/bin POHMELFS_CLUSTER=meta-1:7000,meta-2:7000,meta-3:7000
VOLUME /data
ENTRYPOINT ["/pohmelfs"]
