#!/bin/bash
# Every command and flag of the shell once: exit code, and the shape of what is printed and written.
#   bash commands.sh            most commands in one process (commands_process.py), which saves the imports
#   bash commands.sh PART       only one part: runs, configs or processes
#   REAL=1 bash commands.sh     each command in a process of its own
# Needs the environment of the jaxdist to be tested on PATH. Nothing leaves this host.
PART=${1:-all}
case $PART in all | runs | configs | processes) ;; *) echo "no part $PART"; exit 2 ;; esac
has() { [ "$PART" = all ] || [ "$PART" = "$1" ]; }
export JAX_PLATFORMS=cpu JAXDIST_OFFLINE=1 COLUMNS=160 TFDS_DATA_DIR=
HERE=$(cd "$(dirname "$0")" && pwd); TMP=$(mktemp -d); OUT=$TMP/out; FAILED=0; COUNT=0; C=small.py
export TFDS_DATA_DIR=$TMP/sets XDG_CACHE_HOME=$TMP/cache; cp "$HERE/configs/small.py" "$TMP"; cd "$TMP" || exit 1
trap 'kill $COMMANDS_PID $LIVE 2>/dev/null; rm -rf "$TMP"' EXIT
[ "$REAL" ] || { coproc COMMANDS { exec python "$HERE/commands_process.py" "$OUT"; }; }

expect() { # code, pattern, file or "-", words: run a command, and look at what it did
  local want=$1 pattern=$2 file=$3 code; shift 3; COUNT=$((COUNT + 1))
  if [ "$REAL" ]; then jaxdist "$@" > "$OUT" 2>&1; code=$?
  else printf '%q ' "$@" >&"${COMMANDS[1]}"; echo >&"${COMMANDS[1]}"; read -r code <&"${COMMANDS[0]}"; fi
  local why=
  [ "$code" = "$want" ] || why="exit code $code, expected $want"
  grep -qE -- "$pattern" "$OUT" || why="$why; no /$pattern/"
  [ "$file" = - ] || [ -s "$file" ] || why="$why; no $file"
  [ -z "$why" ] || { FAILED=$((FAILED + 1)); echo "FAILED jaxdist $*: $why"; tail -n 12 "$OUT"; }
}

[[ $(jaxdist --version) =~ ^jaxdist\ [0-9] ]] || { echo "FAILED --version"; FAILED=1; }
expect 0 'train.*Train'               -                   --help
for command in train launch status watch eval export compare advise sweep new check inspect plan topology data doctor; do
  expect 0 '(-h, --help)'             -                   $command --help
done
expect 0 '--learning-rate'            -                   train $C --help
expect 2 '^jaxdist: '                 -                   train $C --learning-rat 0.1
expect 2 '^jaxdist: '                 -                   nonsense
expect 0 ''                           -                   check $C --workdir new --steps 8
expect 0 'run folder +a'              a/metrics.jsonl     train $C --workdir a --resume never --steps 8 --method-name gossip
if has runs; then
expect 0 'all error'                  a/run.png           train $C --workdir a --resume must --steps 8 --method-name gossip
expect 2 '^jaxdist: .*learning-rate'  -                   train $C --workdir a --steps 8 --method-name gossip --learning-rate 0.1
expect 0 'run folder +b'              b/metrics.jsonl     train $C --workdir=b --resume auto --steps 4 --workers 2 --init-from a --init-config $C
expect 0 'all error'                  -                   eval a
expect 0 'all error'                  -                   eval --workdir a --config $C
expect 0 ''                           m.safetensors       export a --to m.safetensors --step 4 --int8
expect 0 ''                           m.stablehlo         export --workdir a --to m.stablehlo --config $C --no-int8
expect 0 '\ba\b.*'                    seen/report.csv     compare a b --workdir seen --output seen/plot.png --target all/error=100 --network ethernet_1g --step-seconds 0.1
expect 0 'phase +end'                  -                   status a --no-watch
expect 0 '^\{.*\}'                    -                   status a --json
expect 0 '\ba\b'                      -                   watch a b
expect 0 'learning_rate=0.02'         s/learning_rate=0.01,seed=1/metrics.jsonl  sweep $C --set learning_rate=0.01,0.02 --seeds 2 --workdir s --until all/error=0.1
expect 0 'steps'                      -                   sweep $C --set learning_rate=0.01,0.02 --halving --metric all/error --one-by-one --workdir h
expect 0 ''                           mine.py             new mine --from credit
expect 0 ''                           seen.json           inspect $C --target cpu:1 --json seen.json
expect 0 '16'                         plan.json           plan $C --target v5e:4x4 --workers 4,16 --chips-per-worker 1 --utilisation 0.4 --json plan.json --picture plan.png
expect 0 'all_reduce'                 -                   advise $C --network ethernet_1g --workers 8 --data by-label --step-seconds 0.1
expect 0 'all_reduce'                 -                   advise --model-bytes 1e9 --step-seconds 0.1
expect 0 'gap'                        ring.png            topology ring --size 4 --workdir . --output ring.png
expect 0 ''                           -                   data prepare digits --workdir $TFDS_DATA_DIR
expect 0 'digits'                     -                   data list --data-dir $TFDS_DATA_DIR
expect 0 'jax '                       -                   doctor --workdir a
expect 0 '#SBATCH'                    -                   launch --on slurm --dry-run --name mine --processes 2 --max-restarts 1 -- train $C --workdir /shared/r
expect 0 'gcloud'                     -                   launch --on tpu-vm --dry-run --name vm --zone z -- train $C --workdir gs://b/r
expect 0 '"kind": "JobSet"'              -                   launch --on gke-jobset --dry-run --name mine --image i --topology 4x4 --accelerator tpu-v5-lite-podslice --chips 4 -- train $C --workdir gs://b/r
fi
# Since b5f7793: new options, and the new configs with small files of one's own.
R=$HERE/configs/b5f7793; python -m tarfile -e "$HERE/stored/data.tar.xz"
if has configs; then
expect 0 'of 2 machines'              -                   advise $C --machines 2 --network ethernet_1g --workers 8 --step-seconds 0.1
expect 0 'goodput|trained'            -                   plan $C --target v5e:4x4 --workers 4 --failures-per-hour 0.5 --restart-seconds 60 --save-seconds 1 --store-bandwidth 1e8
expect 0 ''                           -                   plan $C --target v5e:2x2 --check --no-check
python -c 'import libtpu' 2> /dev/null; expect $(($? * 2)) 'fits' -            plan $C --target v5e:2x2 --workers 4 --check
expect 0 '8 of 8'                     model/model.json    export a --to model
expect 0 '--min 1'                    -                   launch --on slurm --dry-run --min 1 --max 2 -- train $C --workdir /shared/r
expect 0 'is valid'                   -                   check $R/table.py --file loans.csv --label defaulted --by branch --method lbfgs --drop colour
expect 0 'is valid'                   -                   check $R/image_folder.py --folder pictures --pretrained vit --side 16 --method diloco --layers all
expect 0 'is valid'                   -                   check $R/gpt_finetune.py --file novel.txt --model gpt --lora 2 --context 16 --method gossip
expect 0 'is valid'                   -                   check $R/sentiment.py --file reviews.csv --text review --label stars --by shop --method federated
expect 0 'is valid'                   -                   check $R/digits_joint.py --job 1 --jobs 2 --folder joint
expect 0 'is valid'                   -                   check $R/generation.py --method gossip --split by_label --model gan
expect 0 'is valid'                   -                   check $R/detection.py --method federated --split dirichlet
expect 0 'is valid'                   -                   check $R/translation.py --file texts.tsv --languages de fr --method diloco --vocabulary 300
expect 0 'is valid'                   -                   check $R/speech.py --folder sounds --method gossip --seconds 4
fi
if has processes; then
exec 3>&1; COUNT=$((COUNT + 4))
jaxdist launch --processes 2 --devices-per-process 1 --max-restarts 0 -- train $C --workdir two --steps 8 > "$OUT" 2>&1 &&
  [ "$(wc -l < two/metrics.jsonl)" = 8 ] || { FAILED=$((FAILED + 1)); echo "FAILED launch"; tail "$OUT"; }
python - <<'PY' || { FAILED=$((FAILED + 1)); echo "FAILED watch --http"; }
import socket, subprocess, time, urllib.request
with socket.create_server(("127.0.0.1", 0)) as server: port = server.getsockname()[1]
shown = subprocess.Popen(["jaxdist", "watch", "a", "--http", f"127.0.0.1:{port}"], stdout=subprocess.DEVNULL)
try:
    for _ in range(600):
        try: page = urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=30).read(); break
        except OSError: time.sleep(0.2)
    assert b"<html" in page.lower()
finally:
    shown.terminate(); shown.wait()
PY
jaxdist launch --processes 1 --min 1 --max 2 --address 127.0.0.1 -- train $C --workdir elastic --steps 8 > "$OUT" 2>&1 &&
  [ "$(wc -l < elastic/metrics.jsonl)" = 8 ] || { FAILED=$((FAILED + 1)); echo "FAILED launch --min --max"; tail "$OUT"; }
jaxdist train "$R/parts.py" --slow 0.1 --steps 100000 --workdir live > "$OUT" 2>&1 & LIVE=$!
until [ -s live/metrics.jsonl ] || ! kill -0 $LIVE 2> /dev/null; do sleep 0.2; done
jaxdist status live --trace 2 --process 0 > traced 2>&1 && grep -q 'ui.perfetto.dev' traced || { FAILED=$((FAILED + 1)); echo "FAILED status --trace"; tail traced "$OUT"; }
kill $LIVE; wait $LIVE
fi
[ $FAILED = 0 ] && echo "OK $COUNT commands" || { echo "$FAILED of $COUNT failed"; exit 1; }
