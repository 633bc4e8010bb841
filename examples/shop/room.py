"""The waiting room: one key with a few permits, and a place in its queue for each buyer."""

import json
import logging
import time
from http.client import HTTPConnection, HTTPException

from store import CHOOSE_S

KEY = "room"
# The buyers who may choose at a time: orders per second times the seconds that choosing takes.
PERMITS = 8
TERMS = {"key": KEY, "permits": PERMITS, "lease_s": CHOOSE_S, "wait_s": 7200, "block_s": 0}
LAST_ATTEMPT = 1_000_000
TIMEOUT_S = 2
# A gateway that hangs is left alone for this long, or the polls would occupy every worker.
BACKOFF_S = 10

log = logging.getLogger("shop")


class Room:
    """Keeps each buyer's place in `session`, a signed cookie, so that a poll writes no row."""

    def __init__(self, gateway: str):
        self._gateway = HTTPConnection(gateway, timeout=TIMEOUT_S)
        self._backoff_until = 0.0

    def poll(self, session) -> bool:
        """Join the queue or stay in it. Return whether the buyer has a permit."""
        session["attempt"] = session.get("attempt", 0) + 1
        buyer = {name: session.get(name) for name in ("id", "attempt", "place")}
        reply = self._call("acquire", TERMS | buyer)
        if "place" in reply:
            session["place"] = reply.pop("place")
        if "token" in reply:
            session["status"] = {"ahead": 0, "retry_after_ms": 500}
        elif "retry_after_ms" in reply:
            # Every poll takes a worker, so poll less often while the turn is far away. A place
            # leaves the queue after three advised intervals.
            advised_ms, wait_ms = reply["retry_after_ms"], reply["estimated_wait_ms"] or 0
            interval_ms = max(advised_ms, min(advised_ms * 5 // 2, wait_ms // 2))
            session["status"] = reply | {"retry_after_ms": interval_ms}
        elif reply["code"] in ("timed_out", "invalid"):
            # The place is two hours old, or the settings have changed. Start again at the tail.
            session.clear()
        elif reply["code"] != "superseded":
            session["status"] = self.status(session) | {"is_paused": True}
        return "token" in reply

    def status(self, session) -> dict:
        """Return the last known position, the estimated wait and the time until the next poll."""
        return session.get("status", {"retry_after_ms": 1000})

    def leave(self, session):
        """Release the buyer's permit or place. If that fails, the next request tries again."""
        if "attempt" in session:
            reply = self._call("cancel", {"key": KEY, "id": session["id"], "attempt": LAST_ATTEMPT})
            if "canceled" in reply:
                del session["attempt"]
                session.pop("place", None)

    def _call(self, operation: str, body: dict, may_retry=True) -> dict:
        if time.monotonic() < self._backoff_until:
            return {"code": "unavailable"}
        try:
            headers = {"Content-Type": "application/json"}
            self._gateway.request("POST", f"/v1/{operation}", json.dumps(body).encode(), headers)
            reply = json.load(self._gateway.getresponse())
        except (OSError, HTTPException, ValueError) as error:
            self._gateway.close()
            if isinstance(error, ConnectionError) and may_retry:
                # The gateway may have closed an idle connection.
                return self._call(operation, body, may_retry=False)
            if isinstance(error, TimeoutError):
                self._backoff_until = time.monotonic() + BACKOFF_S
            reply = {"code": "unavailable", "detail": f"no reply from the gateway: {error}"}
        if reply.get("code", "superseded") != "superseded":
            log.warning("%s failed: %s", operation, reply["detail"])
        return reply
