# shellcheck shell=bash
# Runs the steps of `make lint`, `make test` and .ci/run, and reports them at the end. Source it from the project's root.
#
# Steps and skipped tests each add a line to the file TEST_REPORT. The outermost script creates that file, and prints it
# when it exits. It fails if a step failed, or if anything was skipped with TEST_NO_SKIPS=1.
source scripts/test/common.sh

# step NAME BUDGET COMMAND…: runs the command, and records its seconds and its result.
# BUDGET is the number of seconds that the step may take on two cores with empty caches. More is a warning.
step() {
  local name=$1 budget=$2 begun=$SECONDS result=passed seconds
  shift 2
  printf '\n== %s\n' "$name"
  "$@" || result=FAILED
  seconds=$((SECONDS - begun))
  printf '%s %5d s  %s\n' "$result" "$seconds" "$name" | tee -a "$TEST_REPORT"
  if ((seconds > budget)) && [[ ${ACCEPTANCE:-} != 1 ]]; then
    echo "WARNING: $name took $seconds s, and its budget is $budget s" >>"$TEST_REPORT"
  fi
  [[ $result == passed ]]
}

# check NAME BUDGET COMMAND…: a step that later steps don't need. If it fails, the script goes on, and fails at its end.
check() { step "$@" || has_failed=1; }

# beside NAME BUDGET COMMAND…: like check, but runs in the background until join_steps, which prints its output.
# The full counts of ACCEPTANCE=1 load the machine, so they run one at a time.
beside() {
  if [[ ${ACCEPTANCE:-} == 1 ]]; then
    check "$@"
    return
  fi
  local output
  output=$(mktemp -t tailwater-step.XXXXXX)
  echo "starting $1 ..."
  # A process group of its own lets finish end the step with all that it has started.
  set -m
  step "$1 (side by side)" "${@:2}" </dev/null >"$output" 2>&1 &
  outputs[$!]=$output
  set +m
}

join_steps() {
  local process
  for process in "${!outputs[@]}"; do
    wait "$process" || has_failed=1
    cat "${outputs[process]}"
    rm "${outputs[process]}"
    unset 'outputs[process]'
  done
}

finish() {
  local status=$? process
  for process in "${!outputs[@]}"; do
    if kill -- "-$process" 2>/dev/null; then echo 'stopped a step that was still running' >&2; fi
  done
  join_steps
  ((status)) || status=$has_failed
  if ((is_outermost)); then
    printf '\n== summary: %d s\n' "$SECONDS"
    sed -nE '/^(passed|FAILED) /p' "$TEST_REPORT"
    sed -E '/^(passed|FAILED) /d' "$TEST_REPORT" | sort -u
    if [[ ${TEST_NO_SKIPS:-} == 1 ]] && grep -q '^LEFT OUT: ' "$TEST_REPORT"; then
      echo 'TEST_NO_SKIPS=1: nothing may be left out.' >&2
      status=1
    fi
    rm "$TEST_REPORT"
    if [[ -n $closing_line ]]; then echo "$closing_line"; fi
  fi
  exit "$status"
}

# A script may set closing_line, which follows its summary.
closing_line='' has_failed=0 is_outermost=0 outputs=()
if [[ -z ${TEST_REPORT:-} ]]; then
  TEST_REPORT=$(mktemp -t tailwater-report.XXXXXX)
  export TEST_REPORT
  is_outermost=1
fi
trap finish EXIT
trap 'exit 130' INT TERM
