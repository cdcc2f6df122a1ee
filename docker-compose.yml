# Three metadata servers and three data servers. First run `scripts/image` (or `docker build -t pohmelfs:local
# .`), then `docker compose up -d`. The status page is at http://127.0.0.1:8001/. Any metadata server takes
# any request.
#
#   docker compose exec meta-1 pohmelfs status
#   docker cp "$(docker compose ps -q meta-1)":/keys/admin.key .
#   pohmelfs mount --cluster 127.0.0.1:7201,127.0.0.1:7202,127.0.0.1:7203 --key admin.key /mnt      # on the host
#
# `docker compose --profile s3 up -d` adds an S3 gateway at http://127.0.0.1:9000, and
# `docker compose exec s3 pohmelfs keys s3 add NAME --uid 0` makes an access key for it.
#
# `POHMELFS_ALLOW_KEYLESS=true docker compose up -d` also lets in clients without a key.
# With `POHMELFS_USER=1000:1000` from the first start on, nothing runs as root.
#
# Clients get the addresses of the data servers from the cluster, so each address must work both in the
# containers and on the host. In the containers, a name such as data-1.localhost resolves to that server's
# container. On the host it resolves to 127.0.0.1, where the same port is published.
#
# Needs Docker's Compose plugin, docker-compose 1.29, or podman-compose from 1.5 on. Earlier versions of
# podman-compose run health checks through a shell, which the image lacks.

x-keys: &keys
  POHMELFS_KEY_FILE: /keys/servers.key
  POHMELFS_ALLOW_KEYLESS: ${POHMELFS_ALLOW_KEYLESS:-false}
  # The key for commands that are run in the container.
  POHMELFS_KEY: /keys/admin.key

x-server: &server
  image: ${POHMELFS_IMAGE:-pohmelfs:local}
  user: ${POHMELFS_USER:-0:0}
  restart: unless-stopped
  depends_on:
    keys:
      condition: service_completed_successfully
  # This is longer than a stopping server waits for its tasks, so that Docker does not kill the server first.
  stop_grace_period: 20s
  healthcheck: &health
    test: ["CMD", "/pohmelfs", "health", "127.0.0.1:8000"]
    interval: 5s
    timeout: 4s
    retries: 6
    start_period: 60s

services:
  # Makes the keys at the first start, and ends. To make a key for a client, run `docker compose run --rm keys
  # keys client NAME`.
  keys:
    image: ${POHMELFS_IMAGE:-pohmelfs:local}
    user: ${POHMELFS_USER:-0:0}
    command: ["keys", "init", "--hosts", "servers"]
    # Otherwise Docker makes an anonymous volume for the image's /data.
    tmpfs: /data
    environment:
      POHMELFS_KEYS: /keys
    volumes:
      - keys:/keys

  meta-1:
    <<: *server
    command: ["meta", "--config", "/etc/pohmelfs/meta-1.toml"]
    hostname: meta-1
    environment:
      <<: *keys
      POHMELFS_HTTP_ADVERTISE: 127.0.0.1:${POHMELFS_META_1_HTTP:-8001}
    ports:
      - "127.0.0.1:${POHMELFS_META_1_PORT:-7201}:7000"
      - "127.0.0.1:${POHMELFS_META_1_HTTP:-8001}:8000"
    volumes:
      - meta-1:/data
      - keys:/keys:ro

  meta-2:
    <<: *server
    command: ["meta", "--config", "/etc/pohmelfs/meta-2.toml"]
    hostname: meta-2
    environment:
      <<: *keys
      POHMELFS_HTTP_ADVERTISE: 127.0.0.1:${POHMELFS_META_2_HTTP:-8002}
    ports:
      - "127.0.0.1:${POHMELFS_META_2_PORT:-7202}:7000"
      - "127.0.0.1:${POHMELFS_META_2_HTTP:-8002}:8000"
    volumes:
      - meta-2:/data
      - keys:/keys:ro

  meta-3:
    <<: *server
    command: ["meta", "--config", "/etc/pohmelfs/meta-3.toml"]
    hostname: meta-3
    environment:
      <<: *keys
      POHMELFS_HTTP_ADVERTISE: 127.0.0.1:${POHMELFS_META_3_HTTP:-8003}
    ports:
      - "127.0.0.1:${POHMELFS_META_3_PORT:-7203}:7000"
      - "127.0.0.1:${POHMELFS_META_3_HTTP:-8003}:8000"
    volumes:
      - meta-3:/data
      - keys:/keys:ro

  data-1:
    <<: *server
    command: ["data", "--config", "/etc/pohmelfs/data-1.toml"]
    hostname: data-1.localhost
    networks:
      default:
        aliases: [data-1.localhost]
    environment:
      <<: *keys
      POHMELFS_LISTEN: 0.0.0.0:${POHMELFS_DATA_1_PORT:-7221}
      POHMELFS_ADVERTISE: data-1.localhost:${POHMELFS_DATA_1_PORT:-7221}
      POHMELFS_HTTP_ADVERTISE: 127.0.0.1:${POHMELFS_DATA_1_HTTP:-8101}
    ports:
      - "127.0.0.1:${POHMELFS_DATA_1_PORT:-7221}:${POHMELFS_DATA_1_PORT:-7221}"
      - "127.0.0.1:${POHMELFS_DATA_1_HTTP:-8101}:8000"
    volumes:
      - data-1:/data
      - keys:/keys:ro

  data-2:
    <<: *server
    command: ["data", "--config", "/etc/pohmelfs/data-2.toml"]
    hostname: data-2.localhost
    networks:
      default:
        aliases: [data-2.localhost]
    environment:
      <<: *keys
      POHMELFS_LISTEN: 0.0.0.0:${POHMELFS_DATA_2_PORT:-7222}
      POHMELFS_ADVERTISE: data-2.localhost:${POHMELFS_DATA_2_PORT:-7222}
      POHMELFS_HTTP_ADVERTISE: 127.0.0.1:${POHMELFS_DATA_2_HTTP:-8102}
    ports:
      - "127.0.0.1:${POHMELFS_DATA_2_PORT:-7222}:${POHMELFS_DATA_2_PORT:-7222}"
      - "127.0.0.1:${POHMELFS_DATA_2_HTTP:-8102}:8000"
    volumes:
      - data-2:/data
      - keys:/keys:ro

  data-3:
    <<: *server
    command: ["data", "--config", "/etc/pohmelfs/data-3.toml"]
    hostname: data-3.localhost
    networks:
      default:
        aliases: [data-3.localhost]
    environment:
      <<: *keys
      POHMELFS_LISTEN: 0.0.0.0:${POHMELFS_DATA_3_PORT:-7223}
      POHMELFS_ADVERTISE: data-3.localhost:${POHMELFS_DATA_3_PORT:-7223}
      POHMELFS_HTTP_ADVERTISE: 127.0.0.1:${POHMELFS_DATA_3_HTTP:-8103}
    ports:
      - "127.0.0.1:${POHMELFS_DATA_3_PORT:-7223}:${POHMELFS_DATA_3_PORT:-7223}"
      - "127.0.0.1:${POHMELFS_DATA_3_HTTP:-8103}:8000"
    volumes:
      - data-3:/data
      - keys:/keys:ro

  s3:
    <<: *server
    profiles: [s3]
    command: ["s3", "--listen", "0.0.0.0:8000"]
    hostname: s3
    tmpfs: /data
    environment:
      POHMELFS_CLUSTER: meta-1:7000,meta-2:7000,meta-3:7000
      POHMELFS_KEY: /keys/admin.key
      # The port is published only on the host's loopback interface.
      POHMELFS_ALLOW_HTTP: "true"
    ports:
      - "127.0.0.1:${POHMELFS_S3_PORT:-9000}:8000"
    volumes:
      - keys:/keys:ro

volumes:
  keys: {}
  meta-1: {}
  meta-2: {}
  meta-3: {}
  data-1: {}
  data-2: {}
  data-3: {}
