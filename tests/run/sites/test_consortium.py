"""Sites agree on one file, and neither a forgotten flag nor a default costs their privacy."""

import contextlib
import dataclasses
import json
import shlex
import shutil
from functools import partial
from pathlib import Path
from unittest import mock

import jax.numpy as jnp
import numpy as np
import optax
import pytest
import safetensors
from cases import sample
from runs import CONFIGS, ROOT
from stand_ins import object_stores
from support import joint_jobs, pages

import jaxdist as jd
from jaxdist.cli import verify as verify_command
from jaxdist.cli.main import main
from jaxdist.dp_sgd.ledger import Entry, Ledger
from jaxdist.run.config import config_file
from jaxdist.run.entry.train_config import train_config
from jaxdist.run.identity import changed_settings
from jaxdist.run.privacy import own_limits
from jaxdist.sites import consortium
from jaxdist.sites.folder import agreement
from jaxdist.sites.folder.declarations import Guarantee
from jaxdist.sites.folder.history_summary import Contribution
from jaxdist.sites.identity.site_facts import check_consortium
from jaxdist.sites.settings import read_keys
from jaxdist.storage import lease, paths

pytestmark = [
    pytest.mark.usefixtures("standard_promotion"),
    # The step silences this warning of jax-privacy, but sites in threads share their filters.
    pytest.mark.filterwarnings("ignore:.*global_norm:DeprecationWarning"),
]
TABLE = str(CONFIGS / "table.py")
FILE = """folder = "shared"
key_file = "sites.key"
label = "ill"
steps = 40
epsilon = 3
ledger = "own.ledger"

[schema]
ill = [0, 1]
age = {min = 0, max = 80}

[members]
"""
WITHOUT_FILE = (
    "--file a.csv --label ill --schema all.toml --steps 40 --batch-size 5 --sites 2 --folder shared"
)


@pytest.fixture
def _hospitals(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a.csv").write_text("age,ill\n" + "".join(f"{age},{age // 40}\n" for age in range(80)))
    assert main(["key", "sites.key"]) == 0
    for file, name in {"north": "north", "south": "St. Luke's", "west": "west"}.items():
        assert main(["key", file, "--name", name]) == 0
    members = Path("north.pub").read_text() + Path("south.pub").read_text()
    Path("all.toml").write_text(FILE + members)


def read(flags="--signing-key-file south", old="", new=""):
    Path("own.toml").write_text(Path("all.toml").read_text().replace(old, new))
    return config_file.read(TABLE, f"--options own.toml --file a.csv {flags}".split())


def begin_training():
    joint = read("--signing-key-file north").experiment.joint
    agreement.create(joint.root, read_keys(joint), consortium.describe_terms(joint))
    return joint


def train_without_file(site, flags=""):
    config = config_file.read(TABLE, f"{WITHOUT_FILE} --site {site} {flags}".split())
    return partial(train_config, config, Path(f"run{site}"))


@pytest.mark.usefixtures("_hospitals")
def test_a_site_gets_its_number_from_its_key_and_may_be_stricter():
    config = read("--signing-key-file south --epsilon 2 --steps 4e1 --save-every 20")
    joint = config.experiment.joint
    assert (joint.site, joint.sites, config.experiment.privacy.epsilon) == (1, 2, 2)
    assert read_keys(joint).signer.members[1].name == "St. Luke's"
    assert not any(name.endswith(("south", "sites.key")) for name in config.modules)


@pytest.mark.usefixtures("_hospitals")
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--epsilon 4", "allows at most 3"),
        ("--epsilon None --ledger None", "demands differential privacy"),
        ("--delta 1e-3", "allows at most 1e-05"),
        ("--key-file None", "this one has no key"),
        ("--members-file None", "contradicts"),
        ("--site 0", "contradicts"),
        ("--steps 20", "contradicts"),
        ("--signing-key-file west", "the key of no member"),
    ],
)
def test_a_flag_cannot_loosen_or_contradict_the_file(flags, message):
    with pytest.raises(jd.Refused, match=message):
        read(f"--signing-key-file south {flags}")


@pytest.mark.usefixtures("_hospitals")
def test_a_forgotten_key_a_secret_and_a_misplaced_option_are_named():
    with pytest.raises(jd.Refused, match="write --signing-key-file"):
        read("")
    with pytest.raises(jd.Refused, match="holds the secret key"):
        read(old="sites.key", new=Path("sites.key").read_text().strip())
    with pytest.raises(jd.Refused, match="above the first table"):
        read(old="[members]", new="[members]\nseed = 1")
    assert read(old='key_file = "sites.key"', new="encrypted = false").experiment.joint.key is None


@pytest.mark.usefixtures("_hospitals")
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("epsilon = 3", "epsilon = 8", "another value for epsilon"),
        ('epsilon = 3\nledger = "own.ledger"', "", "it lacks epsilon"),
        ("steps", "penalty = 0.1\nsteps", "it adds penalty"),
        ("max = 80", "max = 90", "another value for schema.age"),
        ("north =", "nord =", "another value for members"),
    ],
)
def test_a_site_with_another_file_writes_nothing(old, new, message):
    begin_training()
    files = set(Path("shared").rglob("*"))
    with pytest.raises(jd.Refused, match=message):
        train_config(read(old=old, new=new), Path("run"))
    assert set(Path("shared").rglob("*")) == files
    assert not Path("run/experiment.json").exists()


def start_site(name, old="", new="", flags=""):
    """Returns a function that trains a site with its own edit of the file."""
    Path(f"{name}.toml").write_text(Path("all.toml").read_text().replace(old, new))
    words = f"--options {name}.toml --file a.csv --signing-key-file {name} --ledger {name}.ledger {flags}"
    return partial(train_config, config_file.read(TABLE, words.split()), Path(f"run_{name}"))


def leave_draft(old, new):
    """North waits in vain for a partner, with a draft of the file."""
    with pytest.raises(jd.Refused, match="min_sites"):
        start_site("north", old, new, "--deadline-seconds 0")()
    Path("run_north/compiled").mkdir(
        exist_ok=True
    )  # Outside of the tests, a run keeps its programs.


@pytest.mark.medium
@pytest.mark.usefixtures("_hospitals")
@pytest.mark.parametrize(
    ("old", "new"),
    sample(
        [
            ("epsilon = 3", "epsilon = 8"),
            ("epsilon = 3", "epsilon = 1\ndelta = 1e-6"),
            ("max = 80", "max = 90"),
            ("[members]\n", "[members]\nWEST"),
        ]
    ),
)
def test_a_founder_that_is_alone_may_replace_its_terms(old, new):
    leave_draft(old, new.replace("WEST", Path("west.pub").read_text()))
    outcomes = joint_jobs.together(start_site("south"), start_site("north"))
    assert [outcome.step for outcome in outcomes] == [40, 40]
    status = json.loads(Path("run_north/privacy.json").read_text())
    assert (status["planned_epsilon"], status["total_epsilon"], status["steps"]) == (3, 3, 40)
    assert main(["verify", "run_north", "--members-file", "all.toml"]) == 0

    files = set(Path("shared").rglob("*"))
    with pytest.raises(jd.Refused, match="another value for epsilon"):
        start_site("north", "epsilon = 3", "epsilon = 8")()
    assert set(Path("shared").rglob("*")) == files


@pytest.mark.slow
@pytest.mark.usefixtures("_hospitals")
@pytest.mark.filterwarnings("ignore:the loop has ended after 0")
@pytest.mark.parametrize("shared", ["shared", "memory://drafts/shared"])
def test_a_loop_that_is_alone_may_replace_its_terms(shared, monkeypatch):
    def join(name, study, names=("north", "south")):
        members = "".join(Path(f"{member}.pub").read_text() for member in names)
        Path(f"{name}.toml").write_text(f"study = {study}\n[members]\n{members}")
        keys = {"key_file": "sites.key", "signing_key_file": name, "members_file": f"{name}.toml"}
        joint = jd.Joint(shared, site=names.index(name), sites=2, **keys)
        diloco = jd.diloco(optax.identity(), optax.sgd(1.0), period=2)
        with jd.Site(joint, diloco, steps=4, workdir=f"run_{name}") as site:
            site.join(jnp.zeros(2))

    join("north", study=1, names=("west", "north"))
    if "://" in shared:  # It was killed, and has left its lock.
        monkeypatch.setattr(lease, "STALE_SECONDS", 0.1)
        paths.write(paths.folder(shared) / "jobs/1/lock", json.dumps({"token": "dead"}))
    join("north", study=1)
    join("north", study=2)
    join("south", study=2)
    shutil.rmtree("run_north")
    with pytest.raises(jd.Refused, match="another value for study"):
        join("north", study=3)


@pytest.mark.slow
@pytest.mark.usefixtures("_hospitals")
def test_only_the_founder_replaces_terms_and_only_while_it_is_alone():
    leave_draft("epsilon = 3", "epsilon = 8")
    record = Path("shared/joint.json").read_text()
    with pytest.raises(jd.Refused, match="start the first site again with it"):
        start_site("south", flags="--deadline-seconds 1")()
    with pytest.raises(jd.Refused, match="min_sites"):
        start_site("south", "epsilon = 3", "epsilon = 8", "--deadline-seconds 0")()
    with pytest.raises(jd.Refused, match="another value for epsilon"):
        start_site("north")()
    assert Path("shared/joint.json").read_text() == record


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.usefixtures("_hospitals")
def test_the_model_of_a_stricter_site_states_what_the_others_may_have_spent():
    joint_jobs.together(start_site("north", flags="--epsilon 1"), start_site("south"))
    assert main(["export", "run_north", "--to", "model.safetensors"]) == 0
    with safetensors.safe_open("model.safetensors", "numpy") as file:
        exported = file.metadata()["privacy"]
    for statement in (exported, jd.load_model("run_north").privacy):
        assert "epsilon 1 at delta 1e-05 for the records of this site" in statement
        assert "all sites      at most epsilon 3 at delta 1e-05" in statement


@pytest.mark.usefixtures("_hospitals")
def test_a_member_may_edit_its_file_but_not_its_privacy():
    joint = begin_training()
    Path("run").mkdir()
    agreement.join(joint.root, Path("run"), taken=0, version="")

    def check(old, new, workdir):
        experiment = read(old=old, new=new).experiment
        check_consortium(experiment.joint, experiment.privacy, workdir)

    check("epsilon = 3", "epsilon = 3.0 # agreed", None)
    check("own.ledger", "mine", None)
    with pytest.warns(jd.ResultWarning, match="another value for steps.*fine if all"):
        check("steps = 40", "steps = 60", Path("run"))
    with pytest.raises(jd.Refused, match="another value for epsilon"):
        check("steps = 40\nepsilon = 3", "steps = 60\nepsilon = 4", Path("run"))


@pytest.mark.usefixtures("_hospitals")
def test_neither_a_loop_nor_a_plain_file_of_members_escapes_the_limit():
    joint = begin_training()
    diloco = jd.diloco(optax.identity(), optax.sgd(1.0), period=2)
    with pytest.raises(jd.Refused, match="demands differential privacy"):
        jd.Site(joint, diloco, steps=4, workdir="run").join(jnp.zeros(2))

    keys = [Path(f"{name}.pub").read_text().split('"')[-2] for name in ("north", "south")]
    Path("members.txt").write_text(f"0 {keys[0]}\n1 {keys[1]}")
    with pytest.raises(jd.Refused, match="have agreed on a consortium file"):
        check_consortium(dataclasses.replace(joint, members_file="members.txt"), None, None)


@pytest.mark.slow
@pytest.mark.usefixtures("_hospitals")
def test_a_stricter_site_does_not_resume_with_the_epsilon_of_the_file():
    with pytest.raises(jd.Refused, match="min_sites=2"):
        train_config(read("--signing-key-file south --epsilon 1 --deadline-seconds 0"), Path("run"))
    with pytest.raises(jd.Refused, match="write epsilon=1 again"):
        train_config(read("--signing-key-file south --deadline-seconds 0"), Path("run"))
    with pytest.raises(jd.Refused, match="epsilon=3 and total_epsilon=3"):
        train_config(read("--signing-key-file south --deadline-seconds 0"), Path("other"))

    advised = read("--signing-key-file south --epsilon 3 --total-epsilon 3")
    with pytest.raises(jd.Refused, match="to start it with the change, write --resume force"):
        train_config(advised, Path("run"))
    with pytest.warns(jd.ResultWarning, match="before the first checkpoint: --epsilon was 1.0"):
        results = joint_jobs.together(
            partial(train_config, advised, Path("run"), resume="force"),
            partial(
                train_config,
                read("--signing-key-file north --ledger north.ledger"),
                Path("partner"),
            ),
        )
    assert all(result.finished for result in results)


@pytest.mark.usefixtures("_hospitals")
def test_a_file_raises_only_the_limits_that_came_from_a_file():
    def start(stored, flags="", limits="epsilon = 5\ntotal_epsilon = 5"):
        config = read(f"--signing-key-file south {flags}", "epsilon = 3", limits)
        return Ledger.from_json(own_limits.choose_limits(config, released, stored).to_json())

    released = Ledger(2, 1e-5, {"start": Entry("training", 20, 0.1, 1.0, 2, 40)})
    assert start(start(None, limits="epsilon = 3")).total_epsilon == 5
    strict = start(None, "--epsilon 2")
    assert strict.total_epsilon == start(strict, "--epsilon 2").total_epsilon == 2
    for stored in strict, released, start(None, "--epsilon 2 --total-epsilon 5"):
        with pytest.raises(jd.Refused, match="write epsilon=2 again"):
            start(stored)
    assert start(strict, "--epsilon 5 --total-epsilon 5").total_epsilon == 5


@pytest.mark.usefixtures("_hospitals")
def test_a_renamed_file_is_no_changed_option_unless_it_is_edited():
    first = read()
    stored = mock.Mock(keywords=first.keywords, record=config_file.record_fields(first))
    copy = Path("own.toml").rename("copy.toml")
    flags = ["--options", "copy.toml", "--file", "a.csv", "--signing-key-file", "south"]
    assert not changed_settings._compare_options(config_file.read(TABLE, flags), stored)
    copy.write_text(copy.read_text().replace("max = 80", "max = 90"))
    assert changed_settings._compare_options(config_file.read(TABLE, flags), stored)


@pytest.mark.usefixtures("_hospitals")
@pytest.mark.parametrize("path", [r"C:\Users\me", r"C:\data"])
def test_a_path_with_backslashes_gets_advice(path):
    with pytest.raises(jd.Refused, match="single quotes"):
        read(old="shared", new=path)


@pytest.mark.usefixtures("_hospitals")
def test_a_continuation_can_begin_its_schedule_again():
    with mock.patch.object(optax, "sgd", wraps=optax.sgd) as sgd:
        read("--signing-key-file south --continue-at 20 --restart-schedule")
    schedule = next(call.args[0] for call in sgd.call_args_list if callable(call.args[0]))
    assert [float(schedule(step)) for step in (20, 30)] == pytest.approx([0.1, 0.05])
    with pytest.raises(jd.Refused, match="is for a continued training"):
        read("--signing-key-file south --restart-schedule")


def test_verify_says_which_of_several_guarantees_it_shows():
    site = Contribution(guarantees={Guarantee(5, 1e-5), Guarantee(4, 1e-5)})
    assert verify_command._describe_privacy(site).startswith("epsilon 5, delta 1e-05 (the weakest")


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.usefixtures("_hospitals")
def test_a_private_site_waits_for_a_partner_which_needs_privacy_too(capsys):
    private = "--epsilon 1 --ledger a.ledger"
    with pytest.raises(jd.Refused, match="min_sites=2"):
        train_without_file(0, f"{private} --deadline-seconds 0")()
    status = json.loads(Path("run0/privacy.json").read_text())
    assert status["steps"] == 0
    assert "1 worker on" in capsys.readouterr().out
    assert main(["status", "shared"]) == 0
    assert capsys.readouterr().out.rstrip().endswith("unknown")

    before = sorted(Path("shared").rglob("*"))
    with pytest.raises(jd.Refused, match="without differential privacy, .* mixed_privacy=True"):
        train_without_file(1)()
    assert sorted(Path("shared").rglob("*")) == before

    first, second = joint_jobs.together(
        train_without_file(0, private), train_without_file(1, "--mixed-privacy")
    )
    assert first.finished
    status = json.loads(Path("run0/privacy.json").read_text())
    assert status["mechanisms"][0]["sampling_rate"] == 4 * 5 / 80
    assert "no guarantee: none was declared by site 1" in jd.load_model(first.folder).privacy
    kernels = [jd.load_model(x.folder).params["Dense_0"]["kernel"] for x in (first, second)]
    np.testing.assert_allclose(*kernels, rtol=1e-6)
    assert main(["status", "shared"]) == 0
    *_, private_row, open_row = capsys.readouterr().out.splitlines()
    assert private_row.endswith("epsilon 1, delta 1e-05")
    assert open_row.endswith("none")


@pytest.mark.slow
@pytest.mark.parametrize("store", [pytest.param("folder", marks=pytest.mark.essential), "s3"])
def test_the_walkthrough_ends_with_a_signed_private_model(tmp_path, store):
    page = (ROOT / "docs/sites/consortium.md").read_text("utf-8")
    shutil.copy(TABLE, tmp_path)
    with contextlib.ExitStack() as stack:
        if store == "s3":
            environment = stack.enter_context(object_stores.serving("s3"))
            variables = shlex.join(f"{name}={value}" for name, value in environment.items())
            page = page.replace("```bash\n", f"```bash\nexport {variables}\n")
            page = page.replace("../exchange1", f"{object_stores.fresh('s3')}/exchange1")
        for block, output in pages.outputs(page, tmp_path):
            pages.assert_shown(output, block.shown)

    history_hash = output.partition("history hash")[2].split()[0]
    verify = f"verify {tmp_path}/north/runs/second --members-file {tmp_path}/consortium2.toml"
    assert main([*verify.split(), "--history-hash", history_hash]) == 0
    model = jd.load_model(tmp_path / "model")
    assert list(model.predict({"age": [30, 80], "ward": ["a", "b"]})) == ["no", "yes"]
    assert "at delta 1e-05" in model.privacy
