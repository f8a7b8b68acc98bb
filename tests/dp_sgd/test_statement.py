"""`check`, the last lines of a run and every export show one privacy statement."""

import json
from pathlib import Path

import optax
import pytest
from private_runs import TASK, experiment, privacy
from safetensors import safe_open
from support.source_tree import ROOT

import jaxdist as jd
from jaxdist.cli import check, export
from jaxdist.run.config import config_file
from jaxdist.run.entry.train_config import train_config
from jaxdist.run.identity.options import as_config
from jaxdist.run.privacy.preview import preview_statement
from jaxdist.storage import privacy_statement

pytestmark = pytest.mark.usefixtures("standard_promotion")
CONFIG = Path(__file__).parents[2] / "configs" / "table.py"
PLAIN = "--file a.csv --label ill --schema a.toml --workers 1 --steps 20 --batch-size 10"
PRIVATE = f"{PLAIN} --epsilon 1 --ledger a.ledger"


@pytest.fixture
def _patients(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = "".join(f"p{row // 2},{row},{row // 40}\n" for row in range(80))
    Path("a.csv").write_text(f"id,age,ill\n{rows}")
    Path("a.toml").write_text("id = {person = true}\nill = [0, 1]\nage = {min = 0, max = 80}")


def run(options, config=CONFIG):
    lines = []
    train_config(
        config_file.read(str(config), options.split()),
        Path("run"),
        log=lines.append,
    )
    return "\n".join(lines)


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.usefixtures("_patients")
def test_the_statement_is_the_same_everywhere_and_check_notices_a_spent_ledger(capsys):
    check.run(str(CONFIG), arguments=PRIVATE.split())
    assert not list(Path().glob("a.ledger*"))
    log = run(PRIVATE)
    statement = jd.load_model("run").privacy
    assert log.endswith(statement)
    assert statement in capsys.readouterr().out
    for words in (
        "at delta 1e-05",
        "same id), and there are 40",
        "zero-out",
        "rate 0.25",
        "norm 1.4",
    ):
        assert words in statement

    for name in ("folder", "a.safetensors", "a.stablehlo", "int8.safetensors"):
        export.run(Path("run"), to=Path(name), int8="int8" in name)
        assert statement in capsys.readouterr().out
    assert jd.load_model("folder").privacy == statement
    for prefix in ("folder/", "a.stablehlo."):
        assert Path(prefix + privacy_statement.FILE).read_text().strip() == statement
    for name in ("a", "int8"):
        assert safe_open(f"{name}.safetensors", "np").metadata()["privacy"] == statement

    check.run(str(CONFIG), arguments=PRIVATE.split(), workdir=Path("run"))
    assert statement in capsys.readouterr().out
    for options in (PRIVATE, f"{PRIVATE} --site 0 --sites 2 --folder shared"):
        with pytest.raises(jd.Refused, match="the rest covers 0 of 20 steps"):
            check.run(str(CONFIG), arguments=options.split())
    with pytest.raises(jd.Refused, match="clip_norm was 1.4 and is 1.0"):
        run(f"{PRIVATE} --clip-norm 1")


@pytest.mark.slow
@pytest.mark.usefixtures("_patients")
@pytest.mark.parametrize("options", [PLAIN, PRIVATE])
def test_a_run_of_release_0_4_resumes_with_its_norm(options):
    group = """
import dataclasses
import jaxdist as jd

@dataclasses.dataclass(frozen=True)
class Released(jd.options.Privacy):
    clip_norm: float = 1.0
"""
    Path("table.py").write_text(
        group + CONFIG.read_text().replace("jd.options.Privacy", "Released")
    )
    run(options, "table.py")
    assert json.loads(Path("run/experiment.json").read_text())["keywords"]["clip_norm"] == 1
    log = run(f"{options} --clip-norm 1" if options == PRIVATE else options)
    assert " was " not in log
    assert ("clipping norm 1\n" in log) == (options == PRIVATE)


def test_another_model_does_not_inherit_a_statement_and_a_file_of_the_user_stays(tmp_path):
    def write(statement):
        with privacy_statement.replace_statement(file, statement):
            pass

    file = tmp_path / privacy_statement.FILE
    write(privacy_statement.TITLE)
    write("")
    assert not file.exists()
    file.write_text("my notes")
    write("")
    with pytest.raises(jd.Refused, match="would be replaced"):
        write(privacy_statement.TITLE)
    assert file.read_text() == "my notes"


@pytest.mark.slow
@pytest.mark.essential
def test_a_continued_training_states_all_its_steps_and_keeps_its_unit(tmp_path):
    def make_site(name, epsilon, task=TASK, **origin):
        return experiment(
            task,
            algorithm=jd.federated(optax.sgd(0.1), local_steps=2),
            joint=jd.Joint(tmp_path / name, site=0, sites=1, **origin),
            privacy=privacy(epsilon=epsilon, total_epsilon=epsilon, ledger=tmp_path / "a.ledger"),
            save_every=4,
        )

    jd.train(make_site("first", 2), tmp_path / "old", verbose=False)
    origin = {"continue_from": tmp_path / "old", "continue_at": 4}
    statement = preview_statement(as_config(make_site("second", 3, **origin)), None)
    assert all(words in statement for words in ("8 steps", "4 steps"))
    assert "short tails" not in statement
    of_persons = make_site("second", 3, TASK._replace(privacy_unit="person"), **origin)
    with pytest.raises(jd.Refused, match="protect one example, and this task one person"):
        jd.train(of_persons, tmp_path / "new", verbose=False)


def test_a_private_export_is_not_trained_further_without_a_ledger(tmp_path):
    (tmp_path / privacy_statement.FILE).write_text(privacy_statement.TITLE)
    with pytest.raises(jd.Refused, match="has already spent privacy"):
        config_file.read(
            str(ROOT / "configs/language_model.py"), [f"--adapter={tmp_path}", "--epsilon=1"]
        )
