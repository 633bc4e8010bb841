# The static configuration, for Traefik 3.7 or later (docs/guide/rooms.md).
entryPoints:
  websecure:
    address: ":443"
    http: { tls: {} }
    asDefault: true
  # ForwardAuth takes a single address, so Traefik balances the gateways behind this one. Keep it on loopback.
  ticketing:
    address: "127.0.0.1:8227"
    forwardedHeaders:
      trustedIPs: [127.0.0.1]
      notAppendXForwardedFor: true

providers:
  file:
    directory: /etc/ticketing-proxy/traefik

# Serves the page for an outage of the gateways. Traefik finds it in `plugins-local`, below its working directory.
experimental:
  localPlugins:
    unavailable: { moduleName: unavailable }
