# The static configuration, for Traefik 3.7 or later (docs/guide/rooms.md).
entryPoints:
  websecure:
    address: ":443"
    # If a load balancer terminates TLS, remove the next line, and use the port that it connects to.
    http: { tls: {} }
    asDefault: true
    # Behind a CDN or load balancer, add its networks:
    #   forwardedHeaders: { trustedIPs: [10.1.0.0/24] }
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
