# The static configuration, for Traefik 3.7 or later (docs/guide/rooms.md).
entryPoints:
  web:
    address: ":80"
    <<: &public
      asDefault: true
      # Behind a load balancer that forwards only TCP, make it send the PROXY protocol, give the gateways no
      # --trusted-proxy, and add its networks:
      #   proxyProtocol: { trustedIPs: [10.2.0.0/24] }
      # Behind a CDN or load balancer that appends to X-Forwarded-For, add its networks here instead. Visitors can
      # forge their addresses if it does not append, or if the CDN's other customers can reach this site.
      #   forwardedHeaders: { trustedIPs: [10.1.0.0/24] }
  websecure:
    address: ":443"
    http: { tls: {} }
    <<: *public
  # ForwardAuth takes a single address, so Traefik balances the gateways behind this one. Keep it on loopback.
  ticketing:
    address: "127.0.0.1:8227"
    forwardedHeaders:
      trustedIPs: [127.0.0.1]
      notAppendXForwardedFor: true

# An access log would have the links of invitations, which are secrets. If you want one, leave out the URLs:
#   accessLog: { fields: { names: { RequestPath: drop } } }

providers:
  file:
    directory: /etc/ticketing-proxy/traefik

# Traefik finds these in `plugins-local`, below its working directory.
experimental:
  localPlugins:
    # Serves the page for an outage of the gateways.
    unavailable: { moduleName: unavailable }
    # Bounds the requests that one visitor has open at the shop.
    bound: { moduleName: bound }
