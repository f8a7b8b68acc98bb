"""A consortium file is read whole."""

import pytest

import jaxdist as jd
from jaxdist.sites import key_files

PADDING = "# A schema with many categories is this long.\n" * 25_000


def test_the_members_are_found_behind_a_mebibyte(tmp_path):
    _, public_key = key_files.new_signing_key()
    (tmp_path / "a.toml").write_text(f'{PADDING}[members]\nnorth = "{public_key}"\n')
    assert [member.name for member in key_files.read_members(tmp_path / "a.toml")] == ["north"]


def test_a_private_key_is_found_there_too(tmp_path):
    private_key, _ = key_files.new_signing_key()
    (tmp_path / "a.toml").write_text(PADDING + private_key)
    with pytest.raises(jd.Refused, match="holds a private key"):
        key_files.read_members(tmp_path / "a.toml")
