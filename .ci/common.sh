# What the scripts here share: a temporary folder, fresh environments, and the list of results.
set -euo pipefail

unset CDPATH
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
work=$(mktemp -d)
cd "$root"
touch "$work/results"

clean_up() {
  trap '' HUP INT TERM PIPE
  for group in $(jobs -rp); do
    kill -KILL -- "-$group" || true
  done
  wait
  rm -rf "$work"
}
trap 'clean_up 2>/dev/null' EXIT
# pytest catches a Ctrl-C and exits normally, after which the shell would start the next check.
trap 'exit 130' INT
trap 'exit 129' HUP
trap 'exit 143' TERM

# Nothing of the caller's Python may leak in.
unset PYTHONPATH PYTHONHOME VIRTUAL_ENV PYTHONDONTWRITEBYTECODE
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_QUIET=1 NO_GCE_CHECK=true
# Python compiles only the files that it imports, which is faster than letting pip compile them all.
export PIP_COMPILE=0

# The cases of .ci/run.
fixed_set='not slow or essential'
# Many tests wait for processes or threads, so a third worker keeps two cores busy.
pytest=(python -m pytest -n 3 --dist worksteal -ra)

# Runs a command and notes how it ended: check NAME COMMAND...
# A failure does not stop the script, so one run shows all failures.
check() {
  local name=$1 began=$SECONDS result=passed
  shift
  printf '\n=== %s\n' "$name"
  "$@" || result=FAILED
  printf -- '--- %s: %s (%s s)\n' "$name" "$result" "$((SECONDS - began))" | tee -a "$work/results"
}

# Starts a command in a process group of its own, which ends with this script: in_background LOG COMMAND...
in_background() {
  set -m
  TMPDIR=$work "${@:2}" &>"$1" </dev/null &
  set +m
}

# Prints the result of every check, and fails if one has failed.
summarize() {
  printf '\n=== %s s in all\n' "$SECONDS"
  cat "$work/results"
  ! grep -q ': FAILED' "$work/results"
}

# Runs a command with the programs and the compilation cache of an environment: inside NAME COMMAND...
inside() {
  if [[ ! -x $work/$1/bin/python ]]; then
    echo "the environment '$1' could not be made; see the first failure above" >&2
    return 1
  fi
  echo "\$$(printf ' %q' "${@:2}")"
  local cache=${TESTS_CACHE_DIR:-$work/$1.compiled}
  PATH="$work/$1/bin:$PATH" VIRTUAL_ENV="$work/$1" TESTS_CACHE_DIR=$cache "${@:2}"
}

# Makes the environment for the versions of constraints.txt. The newest pip installs them fastest.
make_pinned_environment() {
  local python
  python=$(.ci/python) || return
  "$python" -m venv "$work/pinned" && inside pinned python -VV && inside pinned pip install --upgrade pip
}

# The import makes sure that no test is skipped for want of these libraries.
install_interop() {
  inside pinned pip install -c constraints.txt '.[interop]' &&
    inside pinned python -c 'import datasets, equinox, haiku, opacus, torch, transformers'
}
