# The manual's first install.
tls: {enabled: true}
