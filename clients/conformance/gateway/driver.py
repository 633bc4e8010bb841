"""The gateway's conformance driver. It starts a gateway, and makes each call on a new connection."""

import asyncio
import json
import os
import sys
import time
from subprocess import DEVNULL, PIPE

KINDS = {"invalid": "invalid_argument", "misconfigured": "invalid_argument", "forbidden": "permission_denied"}


class Problem(Exception):
    pass


def emit(*fields):
    print(*fields, sep="\t", flush=True)


def entry(mode, key):
    if mode == "exclusive":
        return key
    return {"key": key, "shared": True} if mode == "shared" else {"key": key, "permits": int(mode)}


class Driver:
    def __init__(self, port):
        self.port = port
        self.ids_by_address = {}
        self.grants = {}

    async def run(self, id, command, *args):
        try:
            emit(id, *await getattr(self, command)(id, *args))
        except asyncio.CancelledError:
            emit(id, "error", "canceled", "disconnected")
        except Problem as error:
            (problem,) = error.args
            kind = KINDS.get(problem["code"], problem["code"])
            if kind == "indeterminate" and command != "acquire":
                kind = "unconfirmed"
            emit(id, "error", kind, *(problem[it] for it in (["key", "reason"] if kind == "dismissed" else ["detail"])))

    async def acquire(self, id, wait_ms, lease_ms, min_work_ms, options, *pairs):
        keys, sent_at = list(map(entry, pairs[::2], pairs[1::2])), time.monotonic()
        terms = {"wait_s": int(wait_ms) / 1000, "lease_s": int(lease_ms) / 1000, "min_work_ms": int(min_work_ms)}
        grant = await self.post(id, "acquire", keys=keys, dismissible="dismissible" in options, **terms)
        self.grants[id] = (grant["token"], *keys)
        left_ms = grant["valid_for_ms"] - 1000 * (time.monotonic() - sent_at)
        return "acquired", grant["token"], max(0, int(left_ms)), grant["domain"]

    async def release(self, id, acquire):
        return await self.release_token(id, *self.grants[acquire])

    async def dismiss(self, id, acquire, duration_ms, reason, *keys):
        dismiss = {"reason": reason, "duration_s": int(duration_ms) / 1000, "keys": keys or None}
        return await self.release_token(id, *self.grants[acquire], dismiss=dismiss)

    async def reopen(self, id, acquire, *keys):
        return await self.release_token(id, *self.grants[acquire], reopen={"keys": keys or None})

    async def detach(self, id, acquire):
        return ["detached"]

    async def release_token(self, id, token, *keys, **fields):
        reply = await self.post(id, "release", keys=keys, token=token, **fields)
        return ["released" if reply["released"] else "not_current"]

    async def try_config(self, id, path):
        gateway, driver = await start_gateway(path)
        try:
            await driver.acquire(id, 30_000, 30_000, 0, "", "exclusive", "k")
            await driver.release(id, id)
        finally:
            gateway.kill()
            await gateway.communicate()
        return ["done"]

    async def post(self, id, operation, **fields):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.ids_by_address["{}:{}".format(*writer.get_extra_info("sockname"))] = id
        body = json.dumps(fields)
        head = f"POST /v1/{operation} HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
        writer.write(f"{head}\r\n\r\n{body}".encode())
        reading = asyncio.create_task(reader.read())
        try:
            await asyncio.shield(reading)
        except asyncio.CancelledError:
            # A half-close cancels the call, and still lets us read a grant that came first.
            writer.write_eof()
            if not await reading:
                raise
        finally:
            writer.close()
        reply = json.loads(reading.result().partition(b"\r\n\r\n")[2])
        if "code" in reply:
            raise Problem(reply)
        return reply

    async def follow(self, log):
        """HTTP has no progress reports, so take the queue positions from the gateway's log."""
        async for line in log:
            sys.stderr.buffer.write(line)
            fields = json.loads(line)["fields"]
            if fields["message"] == "queued":
                emit(self.ids_by_address[fields["from"]], "queued", fields["ahead"], "")


async def start_gateway(config):
    command = ["setpriv", "--pdeathsig", "KILL", os.environ["TEST_SERVER_BINARY"], "gateway", "--config", config]
    command += ["--listen", "127.0.0.1:0", "--log-format", "json"]
    gateway = await asyncio.create_subprocess_exec(*command, stdin=DEVNULL, stdout=PIPE, stderr=PIPE)
    if not (ready := await gateway.stdout.readline()):
        _, log = await gateway.communicate()
        raise Problem({"code": "invalid", "detail": " ".join(log.decode().split())})
    return gateway, Driver(int(ready.rpartition(b":")[2]))


async def main():
    os.environ["RUST_LOG"] = "ticketing_gateway=debug"
    try:
        gateway, driver = await start_gateway(sys.argv[1])
    except Problem as error:
        return emit(0, "error", "invalid_argument", error.args[0]["detail"])
    tasks = {"log": asyncio.create_task(driver.follow(gateway.stderr))}
    emit(0, "started")
    while line := await asyncio.to_thread(sys.stdin.buffer.readline):
        id, command, *args = line.decode().removesuffix("\n").split("\t")
        if command == "cancel":
            tasks[args[0]].cancel()
        else:
            tasks[id] = asyncio.create_task(driver.run(id, command, *args))


asyncio.run(main())
