# One process on one machine. It needs the wheel in dist/ and the tokens in secrets/. See docs/guides/deploy.md.
#
#   docker compose -f cluster/deploy/compose.yaml up --build --wait
name: trilith

services:
  shop:
    image: trilith-shop
    build:
      context: .
      dockerfile: Containerfile
      additional_contexts: {wheel: ../../dist}
    ports:    # remove 127.0.0.1 to accept other machines
      - 127.0.0.1:8080:8080    # HTTP
      - 127.0.0.1:8500:8500    # Predict over gRPC
      - 127.0.0.1:8600:8600    # events over gRPC
    volumes:
      - state:/var/lib/trilith
    tmpfs: [/tmp]
    secrets:
      - {source: predict, target: /run/secrets/trilith/predict.token}
      - {source: events, target: /run/secrets/trilith/events.token}
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    healthcheck:
      test: [CMD, python3, -c, "import urllib.request as r; r.build_opener(r.ProxyHandler({})).open('http://127.0.0.1:8080/readyz')"]
      interval: 5s
      timeout: 3s
      start_period: 5m
    stop_grace_period: 90s    # serve.notice + serve.grace + one minute for a slow store
    restart: unless-stopped

volumes:
  state:

secrets:
  predict: {file: ../../secrets/predict.token}
  events: {file: ../../secrets/events.token}
