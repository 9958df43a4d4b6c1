# Two cells: events leave the home. Install each file as a release with the file's name, main first.
cell: {releases: [main, events]}
gateway: {enabled: true}
