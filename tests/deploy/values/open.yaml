# The defaults, without TLS.
allowUnsafe: {openStore: true}
