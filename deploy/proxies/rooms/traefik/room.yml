# Shared by all waiting rooms.
http:
  routers:
    ticketing:
      entryPoints: [ticketing]
      rule: PathPrefix(`/rooms/`)
      middlewares: [ticketing-retry]
      service: ticketing
    # Keeps the rooms working if Traefik has not found the plugin of `ticketing-page`.
    ticketing-without-page:
      entryPoints: [ticketing]
      rule: PathPrefix(`/rooms/`)
      priority: 1
      middlewares: [ticketing-retry]
      service: ticketing-gateways

  services:
    ticketing:
      failover:
        service: ticketing-gateways
        fallback: ticketing-down
        errors:
          status: ["502-504"]
    ticketing-gateways:
      loadBalancer:
        servers: [url: "http://127.0.0.1:8226"]
        # For gateways on other hosts, replace the line above with:
        #   servers: [url: "https://10.0.0.1:8226", url: "https://10.0.0.2:8226"]
        serversTransport: ticketing
        # A gateway that is short of CPU would fail a quicker check, and every buyer would get 503.
        healthCheck: { path: /readyz, interval: 3s, unhealthyInterval: 500ms, timeout: 20s }
        # For gateways on other hosts, replace the line above with this, which soon avoids a frozen one:
        #   healthCheck: { path: /readyz, interval: 3s, unhealthyInterval: 500ms, timeout: 2s }
    # While every gateway is down, no request reaches the shop, and visitors keep their numbers and passes.
    # They get a 503 that reloads itself.
    ticketing-down:
      middlewares: [ticketing-page]
      loadBalancer:
        servers: []

  serversTransports:
    ticketing:
      # For gateways on other hosts, add:
      #   rootCAs: [/etc/ticketing-proxy/ca.pem]
      #   serverName: gateway.internal
      maxIdleConnsPerHost: 64
      forwardingTimeouts: { dialTimeout: 2s }

  middlewares:
    ticketing-retry:
      # A retry may pick a dead gateway again. So retry for about 2 s, until a health check has found a live one.
      retry: { attempts: 30, initialInterval: 50ms, status: ["502-504"] }
    ticketing-page:
      plugin:
        unavailable:
          html: >-
            <!doctype html><html lang="en"><meta name="viewport" content="width=device-width">
            <meta name="color-scheme" content="light dark"><link rel="icon" href="data:,"><title>Waiting room</title>
            <main data-state="down" style="font:1.1rem/1.5 system-ui;text-align:center;margin:25vh 2rem 0">
            <h1 style="font-size:1.6rem">One moment, please</h1>
            <p>The waiting room is unavailable. If you were in the queue, you keep your position.</p>
            <p>Keep this page open. It tries again by itself.</p></main></html>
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
          # Behind a load balancer, ForwardAuth would believe a visitor's value.
          X-Forwarded-Uri: ""
    # These two keep an invitation's link that no room has taken out of the shop's logs.
    ticketing-drop-link:
      redirectRegex: { regex: '^\w+://[^/]*(.*?)([?&][^?&]*)?ticketing(_|%5[Ff])invite.*', replacement: "/.${1}" }
    ticketing-drop-referer:
      headers:
        customRequestHeaders: { Referer: "" }
    ticketing-no-store:
      headers:
        customResponseHeaders:
          Cache-Control: no-store
          CDN-Cache-Control: ""
          Surrogate-Control: ""
          Cloudflare-CDN-Cache-Control: ""
          Edge-Control: ""
