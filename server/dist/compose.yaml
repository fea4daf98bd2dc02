# Three members without TLS or users, for trying quorate and for tests. See docs/installation.md.
#
# The machine reaches them at 127.0.0.1:2379, 2381 and 2383, and other containers of this project at
# a:2379, b:2379 and c:2379.
name: quorate

x-member: &member
  image: ${QUORATE_IMAGE:-localhost/quorate:0.7.0}
  restart: unless-stopped
  healthcheck:
    # The image has no shell, so this must be a list that starts with CMD.
    test: [CMD, quoratectl, endpoint, health]
    interval: 10s
    start_period: 60s

x-flags: &flags
  QUORATE_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  QUORATE_LISTEN_PEER_URLS: http://0.0.0.0:2380
  QUORATE_INITIAL_CLUSTER: a=http://a:2380,b=http://b:2380,c=http://c:2380

services:
  a:
    <<: *member
    environment:
      <<: *flags
      QUORATE_NAME: a
      QUORATE_ADVERTISE_CLIENT_URLS: http://a:2379
      QUORATE_INITIAL_ADVERTISE_PEER_URLS: http://a:2380
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["data-a:/data"]
  b:
    <<: *member
    environment:
      <<: *flags
      QUORATE_NAME: b
      QUORATE_ADVERTISE_CLIENT_URLS: http://b:2379
      QUORATE_INITIAL_ADVERTISE_PEER_URLS: http://b:2380
    ports: ["127.0.0.1:2381:2379"]
    volumes: ["data-b:/data"]
  c:
    <<: *member
    environment:
      <<: *flags
      QUORATE_NAME: c
      QUORATE_ADVERTISE_CLIENT_URLS: http://c:2379
      QUORATE_INITIAL_ADVERTISE_PEER_URLS: http://c:2380
    ports: ["127.0.0.1:2383:2379"]
    volumes: ["data-c:/data"]

# Compose would take a name of one letter for a Windows drive.
volumes:
  data-a:
  data-b:
  data-c:
