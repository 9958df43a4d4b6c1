# Four cells: events and node leases leave the home, and the leases are split by the nodes' names. Install each file as a
# release with the file's name, main first.
cell: {releases: [main, events, leases-a, leases-b]}
gateway: {enabled: true}
