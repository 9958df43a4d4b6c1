"""What a client does in each kind of case. Each function returns what the client saw, in a few words."""

import asyncio
import contextlib
import hashlib
import itertools
import math
import random
import time

from aetcd import rpc

# Several times the initial window of HTTP/2, and more than ours.
VALUE = random.Random(0).randbytes(200_000).hex().encode()
# How long a case waits for a close that may never come.
CLOSE_SECONDS = 20
keys = (b"key-%d" % number for number in itertools.count())


class Failed(Exception):
    """A step has failed, so the scene can't go on. The text is what the client saw."""


async def until(condition, seconds=math.inf):
    end = time.monotonic() + seconds
    while not condition() and time.monotonic() < end:
        await asyncio.sleep(0.05)


async def answer(call, name, status="OK"):
    messages = await call.rest()
    if call.status != status:
        raise Failed(f"{name}: {call.status}")
    return messages


async def put(client, value=b"small", metadata=None):
    key = next(keys)
    [message] = await answer(client.start("KV/Put", rpc.PutRequest(key=key, value=value), metadata), "put")
    return key, rpc.PutResponse.FromString(message).header.revision


async def check_range(call):
    [message] = await answer(call, "range")
    assert [pair.value for pair in rpc.RangeResponse.FromString(message).kvs] == [VALUE], "the value differs"


async def check_snapshot(call):
    blobs = b"".join(rpc.SnapshotResponse.FromString(message).blob for message in await answer(call, "snapshot"))
    assert hashlib.sha256(blobs[:-32]).digest() == blobs[-32:], "the snapshot's checksum differs"


def start_watch(client, key=b"quiet", revision=0):
    request = rpc.WatchCreateRequest(key=key, start_revision=revision)
    return client.start("Watch/Watch", rpc.WatchRequest(create_request=request))


async def watch(client, *position):
    call = start_watch(client, *position)
    if await call.next() is None:
        raise Failed(f"watch: {call.status}")
    return call


async def has_ended(call):
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(call.rest(), CLOSE_SECONDS)
    return call.status is not None


async def paused_answer(client, link, is_snapshot):
    """Starts a large answer, and pauses the link in its first window. Returns a function that reads the rest."""
    key, _ = await put(client, VALUE)
    link.to_client.allowed_bytes = 20_000
    if is_snapshot:
        call, check = client.start("Maintenance/Snapshot", rpc.SnapshotRequest()), check_snapshot
    else:
        call, check = client.start("KV/Range", rpc.RangeRequest(key=key)), check_range
    await until(lambda: link.to_client.allowed_bytes <= 0)

    async def finish():
        link.to_client.allowed_bytes = math.inf
        await check(call)

    return finish


async def fate(client, link):
    """Makes one more call, and says what has become of the first connection."""
    await put(client)
    if len(link.connections) == 1:
        return "kept"
    return "too_many_pings" if "too_many_pings" in client.log() else "closed"


async def calls(client, link, server):
    """A large request, a large answer, an error, and a large event."""
    key, revision = await put(client, VALUE)
    await check_range(client.start("KV/Range", rpc.RangeRequest(key=key)))
    await answer(client.start("KV/Range", rpc.RangeRequest(key=key, revision=1 << 60)), "error", "OUT_OF_RANGE")
    call = await watch(client, key, revision)
    if (message := await call.next()) is None:
        raise Failed(f"event: {call.status}")
    assert [event.kv.value for event in rpc.WatchResponse.FromString(message).events] == [VALUE], "the event differs"
    return "served"


async def concurrent_calls(client, link, server):
    key, _ = await put(client, VALUE)
    for call in [client.start("KV/Range", rpc.RangeRequest(key=key)) for _ in range(6)]:
        await check_range(call)
    return "served"


async def large_metadata(client, link, server, kib):
    # nghttp2 takes at most 64 KiB in one header.
    await put(client, metadata={f"filler-{number}": "x" * 4096 for number in range(kib // 4)})
    return "served"


async def pings(client, link, server, seconds, count, is_watching=False):
    """Waits for this many pings or their acks from the server. Under TLS, only their times set them apart."""
    await (watch if is_watching else put)(client)
    start = len(link.to_client.times) - 1

    def seen():
        return sum(after - before > seconds / 2 for before, after in itertools.pairwise(link.to_client.times[start:]))

    await until(lambda: link.has_closed() or seen() >= count)
    return await fate(client, link)


async def ping_flood(client, link, server):
    await put(client)
    start = len(link.to_client.times)
    await until(lambda: link.has_closed() or len(link.to_client.times) > start + 300)
    return await fate(client, link)


async def server_pings(client, link, server, is_answering):
    call = await watch(client)
    if not is_answering:
        link.to_server.allowed_bytes = 0
    return "closed" if await has_ended(call) else "kept"


async def stop_in_request(client, link, server):
    await put(client)
    link.to_server.allowed_bytes = 40_000
    putting = asyncio.create_task(put(client, VALUE))
    await until(lambda: link.to_server.allowed_bytes <= 0)
    await server.begin_stop()
    link.to_server.allowed_bytes = math.inf
    await putting
    await server.process.wait()
    return "served"


async def stop_in_answer(client, link, server, is_snapshot=False):
    finish = await paused_answer(client, link, is_snapshot)
    await server.begin_stop()
    await finish()
    await server.process.wait()
    return "served"


async def stop_without_reader(client, link, server):
    await paused_answer(client, link, is_snapshot=False)
    await server.begin_stop()
    await server.process.wait()
    return "stopped"


async def stop_in_watch(client, link, server):
    call = await watch(client)
    await server.begin_stop()
    await call.rest()
    await server.process.wait()
    return call.status


async def age_in_answer(client, link, server):
    finish = await paused_answer(client, link, is_snapshot=False)
    await asyncio.sleep(3)
    await finish()
    await until(link.has_closed, CLOSE_SECONDS)
    return f"served, {await fate(client, link)}"


async def age_in_watch(client, link, server):
    call = start_watch(client)
    if not await has_ended(call):
        return "kept"
    await put(client)
    return call.status
