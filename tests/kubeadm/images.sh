# shellcheck shell=bash
# Makes images from programs, because the nodes can't pull any.

# pack NAME CONFIG: turns $WORK/root into an image of one layer in $WORK/images.
pack() {
  local folder
  folder=$(mktemp -d -p "$WORK/images")
  tar -C "$WORK/root" --numeric-owner -cf "$folder/layer.tar" .
  printf '{"architecture":"%s","os":"linux","config":%s,"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
    "$(dpkg --print-architecture)" "$2" "$(openssl sha256 -r <"$folder/layer.tar" | cut -d' ' -f1)" >"$folder/config.json"
  printf '[{"Config":"config.json","RepoTags":["%s"],"Layers":["layer.tar"]}]' "$1" >"$folder/manifest.json"
  rm -r "${WORK:?}/root"
}

# pack_program NAME PROGRAM [ARGUMENT]
pack_program() {
  local library
  install -D "$2" "$WORK/root/usr/bin/$(basename "$2")"
  # Some Go programs need the loader although ldd calls them static.
  for library in $({ ldd "$2" || true; ldd /bin/sh; } 2>/dev/null | grep -o '/[^ ]*'); do
    install -D "$library" "$WORK/root$library"
  done
  pack "$1" "{\"Env\":[\"PATH=/usr/bin\"],\"Entrypoint\":[\"${2##*/}\"],\"Cmd\":[\"${3:-}\"]}"
}

# pack_tailwater NAME PROGRAM: as in the last stage of deploy/Dockerfile.
pack_tailwater() {
  "${root:?}/deploy/rootfs.sh" make "$2" "$WORK/root"
  pack "$1" '{"Env":["PATH=/usr/bin"],"User":"65532:65532","WorkingDir":"/var/lib/tailwater","Entrypoint":["tailwater"]}'
}

# load_images COMMAND…: passes each image to the command's standard input.
load_images() {
  local folder
  for folder in "$WORK"/images/*; do
    tar -C "$folder" -cf - manifest.json config.json layer.tar | "$@" >/dev/null
  done
}
