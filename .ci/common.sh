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

# Compiled programs outlast a run. They fit only the processor that has compiled them, and old ones are removed.
if [[ -z ${TESTS_CACHE_DIR:-} ]]; then
  processor=$({ grep -m1 -E '^(flags|Features)' /proc/cpuinfo 2>/dev/null || uname -m; } | cksum)
  TESTS_CACHE_DIR=${XDG_CACHE_HOME:-$HOME/.cache}/jaxdist-tests/${processor%% *}
  find "$TESTS_CACHE_DIR" -type f -mtime +14 -delete 2>/dev/null || true
fi
export TESTS_CACHE_DIR

# The cases of .ci/run.
fixed_set='(not slow or essential) and not further'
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

# Runs a command with the programs of an environment: inside NAME COMMAND...
inside() {
  if [[ ! -x $work/$1/bin/python ]]; then
    echo "the environment '$1' could not be made; see the first failure above" >&2
    return 1
  fi
  echo "\$$(printf ' %q' "${@:2}")"
  PATH="$work/$1/bin:$PATH" VIRTUAL_ENV="$work/$1" "${@:2}"
}

# Installs the checkout with the versions of constraints.txt into an environment: install_pinned NAME EXTRAS [PACKAGE...]
# uv takes seconds where pip takes minutes. It does not read pip's settings, so pip does the work if uv fails.
install_pinned() {
  local python requirements=(-c constraints.txt ".[$2]" "${@:3}")
  if [[ ! -d $work/$1 ]]; then
    python=$(.ci/python) && "$python" -m venv "$work/$1" && inside "$1" python -VV || return
    inside "$1" pip install uv || return
  fi
  inside "$1" uv pip install --quiet --reinstall-package jaxdist "${requirements[@]}" ||
    inside "$1" pip install "${requirements[@]}"
}

# The import makes sure that no test is skipped for want of these libraries: install_interop NAME
install_interop() {
  install_pinned "$1" test,interop &&
    inside "$1" python -c 'import datasets, equinox, haiku, opacus, torch, transformers'
}
