# Shared by all waiting rooms. Adapt the gateways' addresses and TLS settings.
http:
  routers:
    ticketing:
      entryPoints: [ticketing]
      rule: PathPrefix(`/rooms/`)
      middlewares: [ticketing-retry]
      service: ticketing

  services:
    ticketing:
      failover:
        service: ticketing-gateways
        fallback: ticketing-down
        errors:
          status: ["502-504"]
    ticketing-gateways:
      loadBalancer:
        servers:
          - url: https://10.0.0.1:8226
          - url: https://10.0.0.2:8226
        serversTransport: ticketing
        healthCheck: { path: /readyz, interval: 3s, timeout: 2s }
    # While every gateway is down, no request reaches the shop, and visitors keep their numbers and passes.
    # They get a 503 that reloads itself.
    ticketing-down:
      middlewares: [ticketing-refresh]
      loadBalancer:
        servers: []

  serversTransports:
    ticketing:
      rootCAs: [/etc/ticketing-proxy/ca.pem]
      serverName: gateway.internal
      maxIdleConnsPerHost: 64
      forwardingTimeouts: { dialTimeout: 2s }

  middlewares:
    ticketing-retry:
      retry: { attempts: 4, status: ["502-504"] }
    ticketing-refresh:
      headers:
        # A bare scheme means this URL without its fragment. With a fragment, a browser would only scroll.
        # For a site without TLS, write `http:`.
        customResponseHeaders: { Cache-Control: no-store, Retry-After: "10", Refresh: "10; url=https:" }
    # Removes forged headers. Some frameworks read all of these as the same one.
    ticketing-headers:
      headers:
        customRequestHeaders:
          "Ticketing-Visitor": ""
          "Ticketing_Visitor": ""
          "Ticketing.Visitor": ""
          "Ticketing~Visitor": ""
          "Ticketing!Visitor": ""
          "Ticketing#Visitor": ""
          "Ticketing$Visitor": ""
          "Ticketing%Visitor": ""
          "Ticketing&Visitor": ""
          "Ticketing'Visitor": ""
          "Ticketing*Visitor": ""
          "Ticketing+Visitor": ""
          "Ticketing^Visitor": ""
          "Ticketing`Visitor": ""
          "Ticketing|Visitor": ""
    ticketing-no-store:
      headers:
        customResponseHeaders:
          Cache-Control: no-store
          CDN-Cache-Control: ""
          Surrogate-Control: ""
          Cloudflare-CDN-Cache-Control: ""
          Edge-Control: ""
