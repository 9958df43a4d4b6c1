"""The cases: a scene, the options of each client that can play it, and what that client sees at etcd."""

from dataclasses import dataclass
from functools import partial

import scenes

GRPC = {"go": {}, "core": {}}
# These keep their connection between calls.
LASTING = GRPC | {"node": {}}
ALL = LASTING | {"nghttp": []}


@dataclass
class Case:
    name: str
    scene: object
    clients: dict
    # One pattern, or a pattern for each port, client or `port/client`. The first key that matches counts.
    at_etcd: str | dict = "served"
    flags: tuple = ()
    # Flags that etcd doesn't have.
    our_flags: tuple = ()
    is_slow: bool = False
    # Whether the case spends its time waiting, so that many can run at once.
    waits: bool = False
    stops: bool = False
    is_long: bool = False


def without(client, clients):
    return {name: options for name, options in clients.items() if name != client}


def node(**settings):
    return {"node": {"settings": settings}}


def header_table(size):
    core = {"grpc.http2.hpack_table_size.decoder": size}
    return node(headerTableSize=size) | {"core": core, "nghttp": [f"--header-table-size={size}"]}


def window(bits):
    size = (1 << bits) - 1
    core = {"grpc.http2.lookahead_bytes": size, "grpc.http2.bdp_probe": 0}
    nghttp = [f"--window-bits={bits}", f"--connection-window-bits={max(bits, 16)}"]
    # grpc-go ignores a window below the initial one.
    go = {"go": {"window": size}} if bits >= 16 else {}
    return node(initialWindowSize=size) | go | {"core": core, "nghttp": nghttp}


def frame(size):
    return node(maxFrameSize=size) | {"core": {"grpc.http2.max_frame_size": size, "grpc.http2.bdp_probe": 0}}


def header_list(size):
    core = {"grpc.max_metadata_size": size, "grpc.absolute_max_metadata_size": size}
    return node(maxHeaderListSize=size) | {"go": {"headerList": size}, "core": core}


def streams(count):
    return node(maxConcurrentStreams=count) | {"nghttp": [f"--max-concurrent-streams={count}"]}


def pinging(seconds):
    ms = int(seconds * 1000)
    core = {
        "grpc.keepalive_time_ms": ms,
        "grpc.keepalive_permit_without_calls": 1,
        "grpc.http2.max_pings_without_data": 0,
        "grpc.http2.bdp_probe": 0,
    }
    # grpc-go pings at most every 10 s.
    go = {"go": {"pingMs": ms}} if seconds >= 10 else {}
    return go | {"core": core, "node": {"pingMs": ms}}


SETTINGS = {
    "defaults": ALL,
    "header table 0": header_table(0),
    "header table 1024": header_table(1024),
    "header table 65536": header_table(65536),
    "header table changes": {"node": {"later": [{"headerTableSize": size} for size in (0, 100, 8192)]}},
    "own header table 0": {
        "core": {"grpc.http2.hpack_table_size.encoder": 0},
        "node": {"maxDeflateDynamicTableSize": 0},
        "nghttp": ["--encoder-header-table-size=0"],
    },
    "no push": node(enablePush=False) | {"nghttp": ["--no-push"]},
    "streams 0": streams(0),
    "window of 10 bits": window(10),
    "window of 16 bits": window(16),
    "window of 30 bits": window(30),
    "window changes": {"node": {"later": [{"initialWindowSize": size} for size in (2**31 - 1, 1000, 100_000)]}},
    "frame 16385": frame(16385),
    "frame 16777215": frame(2**24 - 1),
    "header list 1024": header_list(1024),
    "extended connect": node(enableConnectProtocol=True),
    "no priorities": {"nghttp": ["--no-rfc7540-pri"]},
    "padding": {"node": {"paddingStrategy": 1}, "nghttp": ["--padding=255"]},
    "continuation": {"nghttp": ["--continuation"]},
}
SLOW_IN_SHORT_FORM = ("defaults", "window of 30 bits")


def settings():
    for name, clients in SETTINGS.items():
        yield Case(name, scenes.calls, clients)
        yield Case(f"{name}, slow", scenes.calls, clients, is_slow=True, is_long=name not in SLOW_IN_SHORT_FORM)
    # Node applies this limit only once the server has acknowledged it, which may be before or after the first answer.
    refused = {"tls/core": "put: RESOURCE_EXHAUSTED", "": "put: INTERNAL"}
    yield Case("header list 64", scenes.calls, without("node", header_list(64)), refused)
    yield Case("trailers", scenes.calls, {"nghttp": ["--trailer=a: b"]}, {"plain": "put: no status", "tls": "served"})
    yield Case("expect", scenes.calls, {"nghttp": ["--expect-continue"]}, waits=True, is_long=True)
    yield Case("concurrent calls", scenes.concurrent_calls, LASTING)
    yield Case("two streams at the server", scenes.concurrent_calls, LASTING, flags=("--max-concurrent-streams=2",))
    yield Case("metadata of 32 KiB", partial(scenes.large_metadata, kib=32), ALL)
    yield Case("metadata of 128 KiB", partial(scenes.large_metadata, kib=128), GRPC)


def pings():
    def case(name, seconds, count, at_etcd, is_watching=False, **more):
        scene = partial(scenes.pings, seconds=seconds, count=count, is_watching=is_watching)
        return Case(f"{name} every {seconds} s", scene, pinging(seconds), at_etcd, waits=True, **more)

    # grpc-go answers on etcd's plain port, and counts pings. Go's HTTP server answers over TLS, and doesn't.
    counted = {"plain": "too_many_pings", "tls": "kept"}
    yield case("idle pings", 6, 5, counted)
    yield case("idle pings", 10, 5, counted, is_long=True)
    yield case("idle pings", 1, 7, counted)
    yield case("pings in a watch", 1, 7, counted, is_watching=True)
    yield case("pings in a watch", 10, 5, "kept", is_watching=True, is_long=True)
    yield case("allowed pings", 1, 7, "kept", is_watching=True, flags=("--grpc-keepalive-min-time=100ms",))
    yield case("forbidden pings", 1, 7, counted, is_watching=True, flags=("--grpc-keepalive-min-time=1m",))
    yield Case("flood of pings", scenes.ping_flood, {"node": {"pingMs": 1, "maxOutstandingPings": 100}}, counted)
    asking = ("--grpc-keepalive-interval=1s", "--grpc-keepalive-timeout=6s")
    asked = partial(Case, clients=ALL, flags=asking, waits=True)
    yield asked("answered pings", partial(scenes.server_pings, is_answering=True), at_etcd="kept", is_long=True)
    yield asked(
        "unanswered pings", partial(scenes.server_pings, is_answering=False), at_etcd={"plain": "closed", "tls": "kept"}
    )


def ends():
    stop = partial(Case, our_flags=("--drain-grace=1m",), is_slow=True, stops=True)
    yield stop("stop in a put", scenes.stop_in_request, ALL)
    yield stop("stop in a range", scenes.stop_in_answer, window(16))
    yield stop("stop in a range, default windows", scenes.stop_in_answer, ALL, is_long=True)
    yield stop("stop in a snapshot", partial(scenes.stop_in_answer, is_snapshot=True), ALL)
    late_stop = partial(Case, waits=True, stops=True)
    # Over TLS, etcd's exit races with the end of the stream.
    cut = {"node": "no status", "nghttp": "no status", "plain": "UNAVAILABLE", "tls": "INTERNAL|UNAVAILABLE"}
    yield late_stop("stop in a watch", scenes.stop_in_watch, ALL, cut)
    stuck = {"plain": "stopped", "tls": "no end"}
    yield late_stop("stop without a reader", scenes.stop_without_reader, ALL, stuck, is_slow=True, is_long=True)
    age = partial(Case, our_flags=("--max-connection-age=2s", "--max-connection-age-grace=1m"), waits=True)
    yield age("age in a range", scenes.age_in_answer, without("nghttp", window(16)), "served, kept", is_slow=True)
    yield age("age in a watch", scenes.age_in_watch, ALL, "kept")


CASES = [*pings(), *ends(), *settings()]
