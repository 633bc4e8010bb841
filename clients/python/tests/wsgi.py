"""An application for gunicorn. With --preload, it uses its client before the fork and the patch."""

import os
import time

from ticketing_client import Client, Config

client = Client(Config.from_file(os.environ["TEST_CLIENT_CONFIG"]))
client.ready(60)


def application(environ, start_response):
    with client.acquire(environ["QUERY_STRING"], lease=250, wait=60) as ticket:
        time.sleep(0.005)
    start_response("200 OK", [])
    return [b"%d" % ticket.token]
