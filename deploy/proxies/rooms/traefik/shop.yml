# A shop behind the waiting room "sale". For another room, copy the middlewares `room-sale` and `bound-sale`. Copy the
# routers `shop` and `shop-unbounded` too, give them higher priorities, and name them in each `parentRefs`.
http:
  routers:
    # Numbers and passes from HTTP are void over HTTPS, so redirect first. Behind a load balancer that terminates TLS,
    # this loops until traefik.yml has the balancer's networks.
    shop-http:
      rule: Host(`shop.example.com`) && HeaderRegexp(`X-Forwarded-Proto`, `^(http|ws)$`)
      priority: 10000
      middlewares: [to-https]
      service: noop@internal
    shop:
      rule: Host(`shop.example.com`)
      # To let everybody in, remove room-sale from this list and the next.
      middlewares: [ticketing-headers, room-sale, bound-sale]
    # Keeps the room working, without the bound, if Traefik has not found the plugins.
    shop-unbounded:
      rule: Host(`shop.example.com`)
      priority: 1
      middlewares: [ticketing-headers, room-sale]
    # These three run after the room. A shared cache must not store a response with a pass, or others would get it.
    shop-entering:
      parentRefs: [shop, shop-unbounded]
      rule: Header(`Ticketing-Room`, `entering`)
      middlewares: [ticketing-drop-link, ticketing-no-store]
      service: shop
    shop-inside:
      parentRefs: [shop, shop-unbounded]
      rule: "!Header(`Ticketing-Room`, `entering`)"
      middlewares: [ticketing-drop-link]
      service: shop
    shop-referred:
      parentRefs: [shop, shop-unbounded]
      rule: HeaderRegexp(`Referer`, `ticketing(_|%5[Ff])invite`)
      priority: 10000
      middlewares: [ticketing-drop-link, ticketing-drop-referer, ticketing-no-store]
      service: shop
    # Exempt assets, webhooks and payment returns. The shop might resolve a path like /static/..;/buy to another route.
    shop-exempt:
      rule: >-
        Host(`shop.example.com`) && PathPrefix(`/static/`) && !PathRegexp(`\.\.|%`) &&
        !HeaderRegexp(`Referer`, `ticketing(_|%5[Ff])invite`)
      middlewares: [ticketing-headers, ticketing-drop-link]
      service: shop
    # Crawlers, certificate authorities and Apple Pay fetch these files, and cannot wait.
    shop-well-known:
      rule: >-
        Host(`shop.example.com`) && (Method(`GET`) || Method(`HEAD`)) &&
        PathRegexp(`^/(robots\.txt|\.well-known/(acme-challenge/[\w-]+|apple-developer-merchantid-domain-association(\.txt)?))$`)
      middlewares: [ticketing-headers, no-query, ticketing-drop-referer]
      service: shop

  middlewares:
    to-https:
      redirectScheme: { scheme: https }
    # A query could name another route.
    no-query:
      redirectRegex: { regex: '^\w+://[^/]*([^?]*)\?.*', replacement: "${1}" }
    room-sale:
      forwardAuth:
        address: http://127.0.0.1:8227/rooms/sale
        # In the cookie's names, a room's "/" becomes "~", and ":" becomes "!".
        addAuthCookiesToResponse: [ticketing-sale, __Host-ticketing-sale]
        authResponseHeaders: [Ticketing-Visitor, Ticketing-Room]
        # The entry point has already removed the X-Forwarded headers of a client outside its `trustedIPs`.
        trustForwardHeader: true
        # For the redirect of an invitation's link.
        preserveLocationHeader: true
    # One visitor may have this many requests open at the shop. Its others wait, up to the second number.
    bound-sale:
      plugin:
        bound: { open: 10, waiting: 1000 }
    # If pages on another host call this one as their API, set the room's --cookie-domain, and list this middleware
    # before room-sale. It replies to their CORS preflights, which never have a pass.
    allow-origin:
      headers:
        accessControlAllowOriginList: ["https://www.example.com"]
        accessControlAllowCredentials: true
        accessControlAllowMethods: [GET, POST, PUT, PATCH, DELETE]
        # Add the other headers that those pages send.
        accessControlAllowHeaders: [Authorization, Content-Type]
        accessControlMaxAge: 600

  services:
    shop:
      loadBalancer:
        servers: [url: "http://127.0.0.1:8000"]
