#!/bin/bash
#SBATCH --job-name=@name@
@nodes@
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=TERM@120
@of_run@# Two minutes before the time limit the run is stopped; it saves, exits with 75 and is requeued.
# From version 26.11 SLURM holds a job after 100 requeues: then cancel it, and submit this script again.
export @restarter@=slurm
@variables@
@of_run@saved() { @status@ 2>/dev/null | sed -n 's/.*"last_checkpoint": {"step": \([0-9]*\).*/\1/p'; }
@of_run@before=$(saved)
@make_folder@
@of_run@rm -f @refused@* @error@
srun @task@
code=$?
@of_run@# Count failures in a row without a new checkpoint.
failures="slurm-$SLURM_JOB_ID.failures"
count=$(($(cat "$failures" 2>/dev/null || echo 0) + 1))
@of_run@[ "$(saved)" = "$before" ] || count=0
@resumes@
# Done, or refused: a restart would not help.
case "$code" in @final@) count=end ;; esac
@of_run@for file in @refused@*; do
@of_run@  [ -e "$file" ] && code="${file##*.}" count=end
@of_run@done
@remove_folder@
if [ "$count" = end ]; then
  rm -f "$failures"
elif [ "$count" -le @max_restarts@ ]; then
  echo "$count" > "$failures"
  scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
