"""`jaxdist doctor` connects to no other host unless it is asked to, and `--train` finds what is broken."""

import jax
import jax.numpy as jnp
import pytest
import runs
from stand_ins import emulated_cudnn

from jaxdist.cli import doctor_host, doctor_layouts, doctor_llama, doctor_train, main
from jaxdist.data import preparing
from jaxdist.models import cudnn_attention
from jaxdist.testing import references


@pytest.mark.parametrize(
    ("options", "answers", "words"),
    [
        ([], True, "not tried; --network connects to"),
        (["--network"], True, f"{doctor_host.HOST} answers"),
        (["--network"], False, f"{doctor_host.HOST} does not answer"),
    ],
)
def test_the_network_is_tried_only_on_request(capsys, monkeypatch, options, answers, words):
    asked = []
    monkeypatch.setattr(preparing, "reachable", lambda host, seconds: asked.append(host) or answers)
    assert main.main(["doctor", *options]) == 0
    assert asked == [doctor_host.HOST] * len(options)
    assert words in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.processes
def test_two_processes_pass_every_check_and_leave_nothing(tmp_path):
    words = ["doctor", "--train", "--checkpoints", str(tmp_path)]
    program = f"from jaxdist.cli.main import main; raise SystemExit(main({words}))"
    # The language model compiles for long, and has its own tests below.
    shorter = "from jaxdist.cli import doctor_train; doctor_train._language_model = tuple; "
    shorter += "doctor_train.CPU_BYTES = 1 << 18; "
    (first, _), (second, _) = runs.together(shorter + program)
    assert first.count("ok: differs from NumPy") == len(references.cases(4)) + 5
    assert first.count("GB/s from each device") == 2
    assert first.endswith("all checks passed. For an issue, add --report FILE.\n")
    assert "NumPy" not in second
    assert not [*tmp_path.iterdir()]


@pytest.mark.medium
def test_a_wrong_result_and_an_error_fail_their_own_checks(monkeypatch, capsys, tmp_path):
    cases = references.cases(8)
    wrong = {"diloco": cases["diloco"]._replace(algorithm=cases["all_reduce"].algorithm)}
    monkeypatch.setattr(references, "cases", lambda workers: wrong)
    monkeypatch.setattr(doctor_train, "CPU_BYTES", 1 << 20)
    monkeypatch.setattr(doctor_train, "_list_layouts", tuple)
    errors = {(16, 1): 0.01, (8, 1): 0.01, (4, 2): 0.1}  # by the workers and the devices of each
    monkeypatch.setattr(
        doctor_llama, "attention", lambda: doctor_llama.Comparison(float("nan"), "")
    )
    monkeypatch.setattr(
        doctor_llama,
        "llama",
        lambda workers, fsdp=1, **_: doctor_llama.Comparison(errors[workers, fsdp], ""),
    )
    (tmp_path / "file").touch()
    assert main.main(["doctor", "--train", "--checkpoints", str(tmp_path / "file" / "x")]) == 1
    out = capsys.readouterr().out
    assert "FAILED: differs from NumPy" in out
    assert "\nFAILED: diloco, save and resume, attention, Llama with FSDP. " in out
    assert out.count("GB/s from each device") == 2


@pytest.mark.medium
@pytest.mark.parametrize("name", ["own mesh", "own mesh, workers", "spread examples"])
def test_each_layout_equals_numpy(name):
    assert dict(doctor_train._list_layouts())[name]().startswith("ok: ")


@pytest.mark.medium
def test_an_embedding_that_gets_too_little_gradient_fails(monkeypatch):
    check = dict(doctor_train._list_layouts())["accumulate, embedding"]
    assert check().startswith("ok: ")

    def lose_last_row(params, batch):
        table = params["table"]
        is_lost = jnp.arange(len(table))[:, None] == batch["tokens"][-1, -1]
        return loss(
            {**params, "table": jnp.where(is_lost, jax.lax.stop_gradient(table), table)}, batch
        )

    loss = doctor_layouts._loss
    monkeypatch.setattr(doctor_layouts, "_loss", lose_last_row)
    assert check().startswith("FAILED: ")


CHECKS = {
    "attention": doctor_llama.attention,
    "two workers on a device": lambda: doctor_llama.llama(workers=16),
    "fsdp": lambda: doctor_llama.llama(workers=4, fsdp=2),
    "global batches": lambda: doctor_llama.llama(workers=8, is_global=True),
    "float16": lambda: doctor_llama.llama(workers=8, dtype=jnp.float16),
}


@pytest.mark.slow
@pytest.mark.parametrize("check", CHECKS)
def test_a_right_kernel_passes(check, standard_promotion):
    with emulated_cudnn.running(8.0):
        assert CHECKS[check]().error < doctor_llama.TOLERANCE / 2


@pytest.mark.slow
@pytest.mark.parametrize("check", CHECKS)
def test_a_kernel_that_mixes_documents_fails(check, standard_promotion):
    masked = cudnn_attention._masked
    with emulated_cudnn.running(8.0) as patch:
        patch.setattr(cudnn_attention, "_masked", lambda *x, causal: masked(*x[:3], causal=causal))
        assert CHECKS[check]().error > 2 * doctor_llama.TOLERANCE
