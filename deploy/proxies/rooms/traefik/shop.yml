# A shop behind the waiting room "sale". For another room, add a router and a middleware.
http:
  routers:
    shop:
      rule: Host(`shop.example.com`)
      # To let everybody in, remove room-sale from this list.
      middlewares: [ticketing-headers, room-sale]
      service: shop
    # Exempt assets, webhooks and payment returns. The shop might resolve a path like /static/..;/buy to another route.
    shop-exempt:
      rule: Host(`shop.example.com`) && PathPrefix(`/static/`) && !PathRegexp(`\.\.|%`)
      middlewares: [ticketing-headers]
      service: shop

  middlewares:
    room-sale:
      forwardAuth:
        address: http://127.0.0.1:8227/rooms/sale
        # In the cookie's name, a room's "/" becomes "~", and ":" becomes "!".
        addAuthCookiesToResponse: [ticketing-sale]
        authResponseHeaders: [Ticketing-Visitor]
        trustForwardHeader: false

  services:
    shop:
      loadBalancer:
        servers: [url: "http://10.0.0.20:8000"]
