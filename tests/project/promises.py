"""What the manual promises, and the test of each promise, of which `.ci/run` must have a case."""

PROMISES = {
    "a killed process restarts bit for bit": (
        "processes/supervise/test_launched.py",
        "test_a_killed_process_is_started_again_and_the_run_ends_bit_for_bit_the_same",
    ),
    "a killed run resumes bit for bit": (
        "run/loop/test_killed_runs.py",
        "test_a_run_killed_at_random_steps_ends_bit_identical",
    ),
    "reproducible=True gives the same bits in other processes": (
        "processes/supervise/test_launched.py",
        "test_reproducible_losses_are_those_of_one_process_with_one_device",
    ),
    "SIGTERM saves one step in all processes": (
        "processes/supervise/test_launched.py",
        "test_sigterm_to_one_or_all_processes_saves_one_common_step",
    ),
    "two processes are one run": (
        "processes/test_joined_processes.py",
        "test_two_processes_are_one_run_with_the_same_examples",
    ),
    "a run keeps its best step across a restart": (
        "checkpoint/test_retention.py",
        "test_a_run_keeps_its_best_across_a_restart",
    ),
    "float16 resumes with its scale": (
        "run/test_half_precision_runs.py",
        "test_a_run_survives_overflows_and_resumes_with_its_scale",
    ),
    "streaming survives a dropped connection": (
        "data/test_streamed_tfds.py",
        "test_an_epoch_from_s3_survives_dropped_connections",
    ),
    "a resize keeps the model": (
        "execution/test_resize.py",
        "test_the_readout_is_kept_and_training_continues",
    ),
    "an export equals the readout, for a model of any library": (
        "adapter/test_contract.py",
        "test_a_run_is_resumed_loaded_and_exported",
    ),
    "data parallelism costs what plain jit does": (
        "execution/test_global_batches.py",
        "test_a_step_has_the_arithmetic_and_the_traffic_of_plain_jit",
    ),
    "an axis of the user's mesh separates workers": (
        "catalogue/test_conformance.py",
        "test_a_method_equals_its_recursion_along_an_axis_of_the_users_mesh",
    ),
    "results agree on any layout": (
        "catalogue/test_conformance.py",
        "test_layouts_agree_in_float32",
    ),
    "the doctor finds a wrong result": (
        "cli/test_doctor.py",
        "test_a_wrong_result_and_an_error_fail_their_own_checks",
    ),
    "the doctor compares with hand-written JAX": (
        "cli/test_doctor_speed.py",
        "test_a_step_that_learns_something_else_fails",
    ),
    "ZeRO-1 equals data parallelism": (
        "algorithms/test_sharded.py",
        "test_sharded_all_reduce_equals_all_reduce_for_optimizers_that_see_more_than_an_element",
    ),
    "FSDP and tensor parallelism equal one device": (
        "models/test_gpt.py",
        "test_a_step_over_fsdp_and_model_axes_equals_that_of_one_device",
    ),
    "a model goes from Hugging Face and back": (
        "tasks/language_modeling/test_language_guide.py",
        "test_one_host_goes_from_chats_to_a_model_that_transformers_opens",
    ),
    "LoRA is trained and exported": (
        "cli/test_export_language_model.py",
        "test_a_run_with_lora_leaves_as_a_model_or_as_an_adapter",
    ),
    "two sites equal one run": (
        "run/sites/test_site_training.py",
        "test_two_sites_equal_one_run_with_all_workers",
    ),
    "a quorum does not wait for a slow site": (
        "run/sites/test_site_quorum.py",
        "test_a_site_that_is_sixty_rounds_late_counts_again_from_its_next_update",
    ),
    "processes use a bucket": (
        "processes/test_buckets.py",
        "test_each_process_sends_and_fetches_its_shards_only",
    ),
    "differential privacy stays below its epsilon": (
        "dp_sgd/test_private_step.py",
        "test_an_audit_stays_below_epsilon_only_with_clipping_and_noise",
    ),
    "stragglers are simulated": (
        "algorithms/features/test_simulated_time.py",
        "test_stragglers_hold_up_all_reduce_more_than_neighbors_or_local_steps",
    ),
    "a run is evaluated": ("cli/test_shell.py", "test_a_finished_run_reports_it_and_is_evaluated"),
    "runs are compared": ("cli/test_shell.py", "test_compare_shows_runs_side_by_side"),
    "the status names stragglers and restarts": (
        "processes/supervise/test_status.py",
        "test_status_names_the_straggler_the_checkpoint_and_why_there_were_restarts",
    ),
    "a step is inspected and planned": (
        "plan/test_job.py",
        "test_a_step_is_compiled_for_the_mesh_of_the_run",
    ),
    "a pair of features that does not work is rejected": (
        "algorithms/features/test_pairs.py",
        "test_any_other_pair_is_rejected_with_its_reason",
    ),
    "a run of an earlier release is migrated": (
        "releases/test_changed_roles.py",
        "test_a_run_of_an_earlier_release_resumes_and_says_how",
    ),
    "a stored script and a stored sweep resume": (
        "releases/stored/test_stored_runs.py",
        "test_a_script_a_sweep_and_a_comparison_resume",
    ),
    "sites with another reading are not tested on their training rows": (
        "releases/stored/test_stopped_runs.py",
        "test_sites_with_another_split_continue_by_force_without_a_test",
    ),
    "noise is never repeated": (
        "dp_sgd/test_private_runs.py",
        "test_a_noisy_optimizer_may_have_any_seed_and_never_repeats_its_noise",
    ),
    "a privacy statement covers all steps": (
        "dp_sgd/test_statement.py",
        "test_a_continued_training_states_all_its_steps_and_keeps_its_unit",
    ),
    "the noise of DP-FedAvg has its size": (
        "algorithms/test_privacy.py",
        "test_the_noise_has_its_size_is_new_in_every_round_and_follows_no_layout",
    ),
    "a changed experiment never returns the first model": (
        "run/identity/test_each_field.py",
        "test_any_other_change_is_named_and_never_returns_a_finished_run",
    ),
    "a run opens no port": (
        "run/record/test_hardening.py",
        "test_only_the_option_http_opens_a_port_and_nothing_starts_a_shell",
    ),
    "a stranger's run executes no config": (
        "run/record/test_provenance.py",
        "test_a_record_without_this_users_key_needs_a_named_config",
    ),
    "a published run has no private path": (
        "storage/test_redact_paths.py",
        "test_a_published_run_has_no_path_of_its_author",
    ),
    "a damaged message stops no site": (
        "run/sites/test_site_faults.py",
        "test_a_damaged_message_stops_no_site",
    ),
    "sites with other weights are rejected": (
        "run/sites/test_site_inputs.py",
        "test_a_site_with_other_frozen_or_initial_weights_is_rejected",
    ),
    "personal heads stay at their site": (
        "run/sites/test_site_guards.py",
        "test_heads_stay_with_their_sites",
    ),
    "any optax optimizer equals a plain loop": (
        "algorithms/test_all_optimizers.py",
        "test_all_reduce_equals_a_plain_loop",
    ),
    "a pair of features that is accepted works": (
        "algorithms/features/test_pairs.py",
        "test_a_pair_keeps_the_invariants_of_both_features",
    ),
    "error feedback converges": (
        "algorithms/test_compression_convergence.py",
        "test_with_error_feedback_all_reduce_converges_and_without_it_stalls",
    ),
    "a checkpoint has the state of compression": (
        "algorithms/test_compressed.py",
        "test_compression_state_is_in_checkpoints",
    ),
    "an exported file is the readout": (
        "cli/test_export.py",
        "test_the_file_is_the_readout_of_the_step",
    ),
    "a language model is causal": (
        "models/test_gpt.py",
        "test_a_later_token_changes_no_earlier_logits",
    ),
    "a script on two processes trains one model": (
        "processes/test_own_script.py",
        "test_with_the_join_call_two_processes_train_one_model",
    ),
    "a run continues with other workers": (
        "run/test_warm_start.py",
        "test_other_workers_resume_at_the_same_step",
    ),
    "a logistic regression equals that of scikit-learn": (
        "tasks/tables/test_binary_classifiers.py",
        "test_a_logistic_regression_equals_that_of_scikit_learn",
    ),
}
