"""A patch whose target has changed says so in one line."""

import pytest

from ray_gossip.errors import UserError
from ray_gossip.system.patch_targets import check_patch_targets


class Library:
    count = 0

    def run(self, first, second):
        pass


@pytest.mark.parametrize("target", ["_run", "count.gone", "run(self, first)", "run(self, second, first)"])
def test_changed_target_names_the_tested_release(target):
    with pytest.raises(UserError) as raised:
        check_patch_targets(Library, "count.real", "run(self, first, second)", target, tested_with="library==1")
    assert str(raised.value) == (
        f"ray_gossip needs Library.{target}, which the installed release has changed: pip install 'library==1'"
    )
