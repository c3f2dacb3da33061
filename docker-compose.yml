# A demo cluster of two firewall nodes and a witness, with a client on the outside and a server on the inside:
#
#   client 198.18.1.100 -- outside -- 198.18.1.1 [fw-a | fw-b] 198.18.2.1 -- inside -- server 198.18.2.100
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
  # Fail-closed kernel settings (docs/operating/security.md). The daemon cannot set them itself, because /proc/sys is
  # read-only in a container. With Docker Engine 27 or later, interfaces inherit the `default` values. For older
  # versions, deploy/compose/before-27.yml configures each interface.
  sysctls:
    net.ipv4.ip_forward: 0
    net.ipv4.conf.all.accept_redirects: 0
    net.ipv4.conf.all.secure_redirects: 0
    net.ipv4.conf.all.send_redirects: 0
    net.ipv4.conf.all.accept_source_route: 0
    net.ipv4.conf.default.accept_redirects: 0
    net.ipv4.conf.default.secure_redirects: 0
    net.ipv4.conf.default.send_redirects: 0
    net.ipv4.conf.default.accept_source_route: 0
    net.ipv6.conf.all.forwarding: 0
    net.ipv6.conf.all.accept_ra: 0
    net.ipv6.conf.all.accept_redirects: 0
    net.ipv6.conf.all.accept_source_route: 0
    net.ipv6.conf.default.forwarding: 0
    net.ipv6.conf.default.accept_ra: 0
    net.ipv6.conf.default.accept_redirects: 0
    net.ipv6.conf.default.accept_source_route: 0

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
    entrypoint: [/etc/tidegate/member.sh, node, 198.18.0.11]
    networks:
      cluster: { ipv4_address: 198.18.0.11 }
      outside: { ipv4_address: 198.18.1.11 }
      inside: { ipv4_address: 198.18.2.11 }
    volumes:
      - ./deploy/compose:/etc/tidegate:ro
      - fw-a:/var/lib/tidegate
      - fw-a-control:/run/tidegate

  fw-b:
    <<: *node
    hostname: fw-b
    entrypoint: [/etc/tidegate/member.sh, node, 198.18.0.12]
    networks:
      cluster: { ipv4_address: 198.18.0.12 }
      outside: { ipv4_address: 198.18.1.12 }
      inside: { ipv4_address: 198.18.2.12 }
    volumes:
      - ./deploy/compose:/etc/tidegate:ro
      - fw-b:/var/lib/tidegate
      - fw-a-control:/run/fw-a

  # Optional third node. Start it with: docker compose --profile third up -d
  fw-c:
    <<: *node
    profiles: [third]
    hostname: fw-c
    entrypoint: [/etc/tidegate/member.sh, node, 198.18.0.13]
    networks:
      cluster: { ipv4_address: 198.18.0.13 }
      outside: { ipv4_address: 198.18.1.13 }
      inside: { ipv4_address: 198.18.2.13 }
    volumes:
      - ./deploy/compose:/etc/tidegate:ro
      - fw-c:/var/lib/tidegate
      - fw-a-control:/run/fw-a

  witness:
    <<: *member
    hostname: witness
    entrypoint: [/etc/tidegate/member.sh, witness, 198.18.0.19]
    networks:
      cluster: { ipv4_address: 198.18.0.19 }
    volumes:
      - ./deploy/compose:/etc/tidegate:ro
      - witness:/var/lib/tidegate
      - fw-a-control:/run/fw-a

  # Runs a web server and the probe server.
  server:
    <<: *host
    hostname: server
    entrypoint: [/etc/tidegate/host.sh, 198.18.2.1, tidegate, probe, server]
    networks:
      inside: { ipv4_address: 198.18.2.100 }
    volumes:
      - ./deploy/compose:/etc/tidegate:ro

  # The probe client retries until it reaches the server. It has no `depends_on` for the nodes, because a restarting node
  # counts as unhealthy, which would make Compose abort the startup.
  client:
    <<: *host
    hostname: client
    entrypoint: [/etc/tidegate/host.sh, 198.18.1.1, tidegate, probe, client, server, --report, "0.0.0.0:9478"]
    extra_hosts: ["server:198.18.2.100"]
    networks:
      outside: { ipv4_address: 198.18.1.100 }
    volumes:
      - ./deploy/compose:/etc/tidegate:ro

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
  # On the outside and inside networks, Docker's own gateway uses .254, which leaves .1 for the virtual address.
  outside:
    driver_opts: &transit
      com.docker.network.bridge.enable_ip_masquerade: "false"
      # Without `nat-unprotected`, Docker Engine 28 and later drop packets that reach a container from another network.
      # Version 27 does not support that mode and needs `nat`. Older versions support neither mode.
      com.docker.network.bridge.gateway_mode_ipv4: ${TIDEGATE_GATEWAY_MODE:-nat-unprotected}
    ipam: { config: [{ subnet: 198.18.1.0/24, gateway: 198.18.1.254, aux_addresses: { pair: 198.18.1.1 } }] }
  inside:
    driver_opts: *transit
    ipam: { config: [{ subnet: 198.18.2.0/24, gateway: 198.18.2.254, aux_addresses: { pair: 198.18.2.1 } }] }

volumes:
  fw-a:
  fw-a-control:
  fw-b:
  fw-c:
  witness:
