"""Which files count as read by a config."""

import threading

from jaxdist.run.record import config_dependencies


def test_only_files_read_by_the_config_itself_count(tmp_path):
    settings, status = tmp_path / "settings.json", tmp_path / "runs" / "status.json"
    status.parent.mkdir()
    for file in (settings, status):
        file.write_text("{}")
    with config_dependencies.recording_opened_files() as opened:
        settings.read_text()
        # Meanwhile `jaxdist launch` shows the status of the run, whose folder is beside the config.
        thread = threading.Thread(target=status.read_text)
        thread.start()
        thread.join()
    status.read_text()
    assert list(config_dependencies.compute_checksums(opened, tmp_path / "config.py")) == [
        "./settings.json"
    ]


def test_all_processes_list_the_files_in_the_same_order(tmp_path):
    names = [f"{number:02}.txt" for number in range(20)]
    for name in names:
        (tmp_path / name).write_text(name)
    opened = [str(tmp_path / name) for name in reversed(names)]
    assert [*config_dependencies.compute_checksums(opened, tmp_path / "config.py")] == [
        f"./{x}" for x in names
    ]
