"""Creates an event with free tickets, one per order: event.py SLUG TICKETS CART_MINUTES."""

import sys
from datetime import UTC, datetime, timedelta

import django
from django_scopes import scopes_disabled


@scopes_disabled()
def create(slug: str, tickets: int, cart_minutes: int):
    from pretix.base.models import Organizer  # This import needs django.setup().

    organizer, _ = Organizer.objects.get_or_create(slug="acme", defaults={"name": "Acme"})
    date = datetime.now(UTC) + timedelta(days=90)
    event = organizer.events.create(slug=slug, name=slug, date_from=date, live=True)
    event.set_defaults()
    event.settings.max_items_per_order = 1
    event.settings.reservation_time = cart_minutes
    item = event.items.create(name="Ticket", default_price=0, admission=True)
    event.quotas.create(name="Tickets", size=tickets).items.add(item)


if __name__ == "__main__":
    django.setup()
    create(sys.argv[1], *map(int, sys.argv[2:]))
