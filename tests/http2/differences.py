"""Where a client sees something else at Tailwater than at etcd.

Each entry has a case's name, its row in docs/reference/compatibility/README.md, and what the client sees at Tailwater.
The last is written as `Case.at_etcd` is, but without patterns. A difference that no longer shows fails the test.
"""

DIFFERENCES = {
    "idle pings every 6 s": ("pings without an open call, without TLS", {"plain": "kept"}),
    "idle pings every 10 s": ("pings without an open call, without TLS", {"plain": "kept"}),
    "forbidden pings every 1 s": ("pings on a TLS port that also serves HTTP", {"tls": "too_many_pings"}),
    "flood of pings": ("pings on a TLS port that also serves HTTP", {"tls": "too_many_pings"}),
    "unanswered pings": ("a silent client on a TLS port", {"tls": "closed"}),
    "stop in a watch": (
        "a watch when the server stops",
        {"tls": "UNAVAILABLE", "node": "UNAVAILABLE", "nghttp": "UNAVAILABLE"},
    ),
    "stop without a reader": ("a client that doesn't read when the server stops", {"tls": "stopped"}),
    "age in a range": ("a connection's age", "served, closed"),
    "age in a watch": ("a connection's age", "UNAVAILABLE"),
    "header list 64": ("response headers above the client's limit", {"plain/core": "put: RESOURCE_EXHAUSTED"}),
    "metadata of 128 KiB": ("request headers above 64 KiB", {"go": "put: INTERNAL", "core": "put: UNAVAILABLE"}),
    "trailers": ("trailers in a request", {"plain": "served"}),
    "expect": ("`Expect: 100-continue` on a gRPC stream", "no end"),
}
