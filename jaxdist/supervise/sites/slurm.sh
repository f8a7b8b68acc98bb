#!/bin/bash
#SBATCH --job-name=@name@
@nodes@
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=TERM@120
# Two minutes before the time limit the run is stopped; it saves, exits with 75 and is requeued.
export @restarter@=slurm
saved() { @status@ 2>/dev/null | sed -n 's/.*"last_checkpoint": {"step": \([0-9]*\).*/\1/p'; }
before=$(saved)
@make_folder@
rm -f @refused@* @error@
srun @task@
code=$?
# Count failures in a row without a new checkpoint.
failures="slurm-$SLURM_JOB_ID.failures"
count=$(($(cat "$failures" 2>/dev/null || echo 0) + 1))
[ "$(saved)" = "$before" ] || count=0
# Done, or refused: a restart would not help.
case "$code" in @final@) count=end ;; esac
for file in @refused@*; do
  [ -e "$file" ] && code="${file##*.}" count=end
done
@remove_folder@
if [ "$count" = end ]; then
  rm -f "$failures"
elif [ "$count" -le @max_restarts@ ]; then
  echo "$count" > "$failures"
  scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
