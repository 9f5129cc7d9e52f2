import importlib
import inspect
import sys

import pytest

from ray_gossip.system.user_modules import changed_modules, pin_user_modules


@pytest.fixture
def import_anew(tmp_path, monkeypatch):
    """Imports `edited.loop` as a new peer with these sources would."""
    (tmp_path / "edited").mkdir()
    (tmp_path / "edited" / "__init__.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", False)

    def run(sources):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "meta_path", [*sys.meta_path])
            pin_user_modules(sources)
            module = importlib.import_module("edited.loop")
        del sys.modules["edited"], sys.modules["edited.loop"]
        return module

    return run


def test_later_peer_runs_and_shows_the_source_that_the_first_has_imported(tmp_path, import_anew):
    file, sources = tmp_path / "edited" / "loop.py", {}
    file.write_bytes("# coding: latin-1\r\nimport wave\r\ndef version():\r\n    return 'größe'\r\n".encode("latin-1"))
    import_anew(sources)
    assert (sorted(sources), changed_modules(sources)) == (["edited", "edited.loop"], [])

    file.write_text("def version():\n    return 'new'\n")
    assert changed_modules(sources) == ["edited.loop"]
    pinned = import_anew(sources)
    assert pinned.version() == "größe"
    assert "größe" in inspect.getsource(pinned.version)
    assert import_anew({}).version() == "new", "another run gets the edit"
