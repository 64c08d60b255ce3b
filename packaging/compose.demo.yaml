# The flight demo of examples/flights. It prints a link to the console.
#
#   docker compose --file packaging/compose.demo.yaml up
name: fleetline-demo
services:
  hub:
    image: ${FLEETLINE_DEMO_IMAGE:-fleetline:demo}
    pull_policy: never # Compose builds the image if it is missing.
    build:
      context: ..
      dockerfile: packaging/Containerfile
      target: demo
      args: [BINARY_IMAGE]
    ports:
      - "127.0.0.1:8088:8088" # HTTP
      - "127.0.0.1:8443:8443" # HTTPS
    volumes:
      - data:/var/lib/fleetline
    stop_grace_period: 45s
volumes:
  data:
