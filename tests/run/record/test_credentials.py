"""Passwords and tokens reach no record, report or writer, and a run still resumes and evaluates."""

import shutil

import pytest

import jaxdist as jd
from jaxdist.cli.main import main
from jaxdist.utils import credentials

CONFIG = """
import contextlib, json, pathlib
import optax
import jaxdist as jd

@contextlib.contextmanager
def writer(run):
    pathlib.Path("logged.json").write_text(json.dumps(run.keywords))
    yield jd.writers.Writer(lambda step, record: None)

def experiment(*, hf_token: str = "", database: str = "", steps: int = 1, eos_token: str = "endoftext",
               mirror: str = "ftp://ada:hunter2c@mirror/data", password: str = "hunter2d"):
    assert hf_token.startswith("hunter") and database.startswith("mysql://ada:hunter")
    assert "hunter" in mirror and password.startswith("hunter")
    return jd.Experiment(algorithm=jd.all_reduce(optax.sgd(0.1)), task=jd.tasks.digits(1), steps=steps,
                         workers=1, writers=[writer])
"""


@pytest.mark.slow
@pytest.mark.essential
def test_a_run_keeps_no_secret_and_works_without_it(tmp_path, monkeypatch, capsys):
    def train(token, steps):
        options = f"--hf-token {token} --database=mysql://ada:hunter2b@db/visits --steps {steps}"
        return main(["train", "config.py", *options.split(), "--workdir", "out/run"])

    monkeypatch.chdir(tmp_path)
    (tmp_path / "config.py").write_text(CONFIG)
    assert train("hunter2a", 1) == 0
    assert train("hunter2new", 2) == 0
    assert main(["eval", "out/run"]) == 2
    monkeypatch.setenv("JAXDIST_SECRET_HF_TOKEN", "hunter2a")
    monkeypatch.setenv("JAXDIST_SECRET_DATABASE", "hunter2b")
    assert main(["eval", "out/run"]) == 0
    assert main(["status", "out/run", "--json"]) == 0
    shutil.copytree("out/run", "out/copy")
    assert main(["compare", "out/run", "out/copy", "--workdir", "out/report"]) == 0

    output = "".join(capsys.readouterr())
    assert "environment variable JAXDIST_SECRET_HF_TOKEN" in output
    assert "hunter2" not in output
    assert "the config has changed" not in output
    files = [tmp_path / "logged.json", *filter(lambda x: x.is_file(), tmp_path.glob("out/**/*"))]
    assert not [file for file in files if b"hunter2" in file.read_bytes()]
    assert "endoftext" in (tmp_path / "logged.json").read_text()


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("url", "postgresql://ada:p@ss@db:5432/x", "postgresql://ada:<secret>@db:5432/x"),
        ("url", "https://ghp_abc@github.com/x", "https://<secret>@github.com/x"),
        ("url", "https://h/x?v=1&X-Amz-Signature=ab", "https://h/x?v=1&X-Amz-Signature=<secret>"),
        ("wandb_api_key", "1", "<secret>"),
        ("wandb_key", "0123456789abcdef0123456789abcdef", "<secret>"),
        ("auth", "Bearer abcdef", "<secret>"),
        ("url", "http://127.0.0.1:8000/a@b", None),
        ("url", "abfs://container@account/x", None),
        ("key_file", "keys/0123456789abcdef0123456789.key", None),
        ("label_key", "length_of_stay_in_the_hospital", None),
        ("tokens", "train_*.bin", None),
        ("placeholder_token", "<cat-toy>", None),
        ("end_token", 50256, None),
    ],
)
def test_only_secrets_are_concealed(name, value, expected):
    concealed = credentials.conceal({name: value})
    assert concealed == {name: expected or value}
    assert credentials.conceal(concealed) == concealed


def test_the_error_for_a_url_does_not_show_its_password():
    with pytest.raises(jd.Refused, match="ada:<secret>@") as refused:
        jd.load_model("unknown://ada:hunter2@host/run")
    assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize(
    "text",
    [
        "postgresql://bob:{}@db/visits",
        "host=db user=bob password={} port=5",
        "DRIVER=x;UID=bob;PWD={};Encrypt=yes",
    ],
)
def test_the_password_in_a_connection_string_is_hidden(text):
    assert credentials.conceal_text(text.format("a/b+1")) == text.format("<secret>")


@pytest.mark.parametrize("text", ["http://host:8080/@ada/a.csv", "connect(user=u, password=p)"])
def test_a_port_and_a_variable_are_no_passwords(text):
    assert credentials.conceal_text(text) == text
