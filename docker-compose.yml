# An active/active pair and a witness, with a client on the outside and a server on the inside:
#
#                        requests -> 198.18.1.1 [fw-a] ------------>
#   client 198.18.1.100                                               server 198.18.2.100
#                        <--------------------- [fw-b] 198.18.2.2 <- replies
#
# Start the cluster with `make compose`, and see docs/operating/compose.md for a tour. The configuration files and the
# policy are in deploy/compose/.

x-member: &member
  image: ${TIDEGATE_IMAGE:-tidegate-compose}
  pull_policy: never
  init: true
  # Docker restarts a daemon that exits, but a container that you stop with `docker kill` stays down.
  restart: unless-stopped
  cap_drop: [ALL]
  healthcheck:
    test: [CMD, curl, -fsS, --unix-socket, /run/tidegate/control.sock, "http://node/readyz"]
    interval: 2s
    timeout: 10s
    retries: 60

x-node: &node
  <<: *member
  cap_add: [NET_ADMIN, NET_RAW, IPC_LOCK, SYS_ADMIN]
  # The kernel must not forward before member.sh has made the other fail-closed settings.
  sysctls:
    net.ipv4.ip_forward: 0
    net.ipv6.conf.all.forwarding: 0

x-host: &host
  image: ${TIDEGATE_IMAGE:-tidegate-compose}
  pull_policy: never
  init: true
  restart: unless-stopped
  cap_drop: [ALL]
  # NET_ADMIN is needed to set the default route, and NET_RAW to run ping.
  cap_add: [NET_ADMIN, NET_RAW]

services:
  fw-a:
    <<: *node
    build:
      context: .
      dockerfile: deploy/Dockerfile
      # Set TIDEGATE_BUILD=binary to use target/release/tidegate instead of compiling in the image.
      target: ${TIDEGATE_BUILD:-source}
      args:
        BINARY_DIRECTORY: ${TIDEGATE_BINARY_DIRECTORY:-target/release}
    hostname: fw-a
    entrypoint: [/etc/tidegate/member.sh, node, 198.18.0.11, 198.18.3.11]
    networks:
      cluster: { ipv4_address: 198.18.0.11 }
      cluster-backup: { ipv4_address: 198.18.3.11 }
      outside: { ipv4_address: 198.18.1.11 }
      inside: { ipv4_address: 198.18.2.11 }
    volumes:
      - ./deploy/compose:/etc/tidegate:ro
      # /proc/sys is read-only in a container. This mount shows only the settings of the container's own network.
      - /proc/sys/net:/run/sysctl
      - gateway:/var/lib/gateway
      - fw-a:/var/lib/tidegate
      - fw-a-control:/run/tidegate

  fw-b:
    <<: *node
    hostname: fw-b
    entrypoint: [/etc/tidegate/member.sh, node, 198.18.0.12, 198.18.3.12]
    networks:
      cluster: { ipv4_address: 198.18.0.12 }
      cluster-backup: { ipv4_address: 198.18.3.12 }
      outside: { ipv4_address: 198.18.1.12 }
      inside: { ipv4_address: 198.18.2.12 }
    volumes:
      - ./deploy/compose:/etc/tidegate:ro
      - /proc/sys/net:/run/sysctl
      - gateway:/var/lib/gateway
      - fw-b:/var/lib/tidegate
      - fw-a-control:/run/fw-a

  # Optional third node. Start it with: docker compose --profile third up -d
  fw-c:
    <<: *node
    profiles: [third]
    hostname: fw-c
    entrypoint: [/etc/tidegate/member.sh, node, 198.18.0.13, 198.18.3.13]
    networks:
      cluster: { ipv4_address: 198.18.0.13 }
      cluster-backup: { ipv4_address: 198.18.3.13 }
      outside: { ipv4_address: 198.18.1.13 }
      inside: { ipv4_address: 198.18.2.13 }
    volumes:
      - ./deploy/compose:/etc/tidegate:ro
      - /proc/sys/net:/run/sysctl
      - gateway:/var/lib/gateway
      - fw-c:/var/lib/tidegate
      - fw-a-control:/run/fw-a

  witness:
    <<: *member
    hostname: witness
    entrypoint: [/etc/tidegate/member.sh, witness, 198.18.0.19, 198.18.3.19]
    networks:
      cluster: { ipv4_address: 198.18.0.19 }
      cluster-backup: { ipv4_address: 198.18.3.19 }
    volumes:
      - ./deploy/compose:/etc/tidegate:ro
      - witness:/var/lib/tidegate
      - fw-a-control:/run/fw-a

  # Runs a web server, an iperf3 server and the probe server.
  server:
    <<: *host
    hostname: server
    entrypoint: [/etc/tidegate/host.sh, server, tidegate, probe, server]
    networks:
      inside: { ipv4_address: 198.18.2.100 }
    volumes:
      - ./deploy/compose:/etc/tidegate:ro

  # The probe client retries until it reaches the server. It has no `depends_on` for the nodes, because a restarting node
  # counts as unhealthy, which would make Compose abort the startup.
  client:
    <<: *host
    hostname: client
    entrypoint: [/etc/tidegate/host.sh, client, tidegate, probe, client, server, --report, "0.0.0.0:9478"]
    extra_hosts: ["server:198.18.2.100"]
    networks:
      outside: { ipv4_address: 198.18.1.100 }
    volumes:
      - ./deploy/compose:/etc/tidegate:ro

  # Optional. Reaches the server only through an app tunnel; see the tour.
  laptop:
    <<: *host
    profiles: [laptop]
    hostname: laptop
    entrypoint: [/etc/tidegate/host.sh, laptop, tidegate, tunnel, connect, "https://198.18.1.1", --app, backup, --user, demo,
      --password-file, /var/lib/gateway/password, --ca, /var/lib/gateway/gateway.pem]
    extra_hosts: ["server:198.18.2.100"]
    devices: [/dev/net/tun]
    networks:
      outside: { ipv4_address: 198.18.1.101 }
    volumes:
      - ./deploy/compose:/etc/tidegate:ro
      - gateway:/var/lib/gateway:ro

  # Optional. Start it with `docker compose --profile prometheus up -d`, then open http://localhost:9090.
  prometheus:
    image: prom/prometheus:latest
    profiles: [prometheus]
    restart: unless-stopped
    cap_drop: [ALL]
    ports: ["127.0.0.1:9090:9090"]
    networks: [cluster]
    volumes:
      - ./deploy/compose/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/prometheus/alerts.yml:/etc/prometheus/alerts.yml:ro

networks:
  cluster:
    ipam: { config: [{ subnet: 198.18.0.0/24 }] }
  cluster-backup:
    ipam: { config: [{ subnet: 198.18.3.0/24 }] }
  # On the outside and inside networks, Docker's own gateway uses .254, which leaves .1 and .2 for the virtual addresses.
  outside:
    driver_opts: &transit
      com.docker.network.bridge.enable_ip_masquerade: "false"
      # Without `nat-unprotected`, Docker Engine 28 and later drop packets that reach a container from another network.
      # Version 27 does not support that mode and needs `nat`. Older versions ignore the option.
      com.docker.network.bridge.gateway_mode_ipv4: ${TIDEGATE_GATEWAY_MODE:-nat-unprotected}
    ipam: { config: [{ subnet: 198.18.1.0/24, gateway: 198.18.1.254, aux_addresses: { group-1: 198.18.1.1, group-2: 198.18.1.2 } }] }
  inside:
    driver_opts: *transit
    ipam: { config: [{ subnet: 198.18.2.0/24, gateway: 198.18.2.254, aux_addresses: { group-1: 198.18.2.1, group-2: 198.18.2.2 } }] }

volumes:
  fw-a:
  fw-a-control:
  fw-b:
  fw-c:
  gateway:
  witness:
