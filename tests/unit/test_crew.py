"""What comes from peers to the driver: models, and what they raised."""

import io
import pickle
from functools import partial
from types import SimpleNamespace

import pytest

from ray_gossip.config import parse
from ray_gossip.errors import ConfigError, SwarmError
from ray_gossip.swarm.actor import Failure
from ray_gossip.swarm.peers import Crew
from ray_gossip.swarm.supervision import Swarm

MODEL = bytes(range(100))


def peer(*, stops_at=None):
    """Its answers; None: none in time."""
    begin = 0

    def piece(*, is_first):
        nonlocal begin
        begin = 0 if is_first else begin + 7
        return None if stops_at is not None and begin >= stops_at else MODEL[begin : begin + 7]

    return SimpleNamespace(model_piece=SimpleNamespace(remote=piece))


@pytest.mark.parametrize(
    ("peers", "is_there"),
    [([peer()], True), ([peer(stops_at=0), peer(stops_at=50), peer()], True), ([peer(stops_at=0)], False), ([], False)],
)
def test_a_peer_that_stops_over_it_holds_up_nobody(peers, is_there, monkeypatch):
    monkeypatch.setattr("ray_gossip.swarm.peers._given", lambda answer, **_: answer)
    those = SimpleNamespace(actors=dict(enumerate(peers)), _config=parse({}))
    file = io.BytesIO()
    assert Crew.write_model(those, file, range(3), meanwhile=lambda: None) == is_there
    assert file.getvalue() == MODEL or not is_there


@pytest.mark.parametrize(("training", "given"), [({1, 2}, b"trained"), (set(), b"new")], ids=["they train", "before"])
def test_a_snapshot_is_of_one_that_trains_and_of_no_replacement_that_is_coming_in(training, given, monkeypatch):
    monkeypatch.setattr("ray_gossip.swarm.peers._given", lambda answer, **_: answer)
    snapshots = (b"new", b"trained", b"trained")
    actors = {
        index: SimpleNamespace(snapshot=SimpleNamespace(remote=lambda snapshot=snapshot: snapshot))
        for index, snapshot in enumerate(snapshots)
    }
    those = SimpleNamespace(actors=actors, starting=SimpleNamespace(indices=[]), _config=parse({}))
    those.snapshot = partial(Crew.snapshot, those)
    swarm = SimpleNamespace(_crew=those, _training=training)
    assert Swarm.snapshot(swarm) == given


def test_who_does_not_wait_for_the_end_leaves_no_actors(monkeypatch):
    """In a notebook, their handles and the driver live on."""
    killed, released = [], []

    def interrupt(*_, **__):
        raise KeyboardInterrupt

    monkeypatch.setattr("ray.wait", interrupt)
    monkeypatch.setattr("ray.kill", killed.append)
    actors = {index: SimpleNamespace(shutdown=SimpleNamespace(remote=object)) for index in range(3)}
    those = SimpleNamespace(actors={**actors}, drop_starting=lambda: None)
    those.close = partial(Crew.close, those)
    places = SimpleNamespace(release=lambda: released.append(1))
    swarm = SimpleNamespace(_crew=those, _places=places, _begin_stop=lambda: 0.0)
    with pytest.raises(KeyboardInterrupt):
        Swarm.close(swarm)
    assert killed == [*actors.values()]
    assert (those.actors, released) == ({}, [1])


def caught(error):
    try:
        raise error
    except Exception as raised:
        return pickle.loads(pickle.dumps(Failure.of(raised)))


def test_a_users_mistake_arrives_as_the_same_exception():
    failure = caught(ConfigError("gossip.alpha=2: raise it"))
    assert type(failure.mistake) is ConfigError
    assert str(failure.mistake) == "gossip.alpha=2: raise it"


def test_anything_else_arrives_as_a_line_with_its_place_and_the_stack_below():
    class Unpicklable(Exception):
        pass

    for error, cause in [
        (SwarmError("no peer\nhears this one"), "SwarmError: no peer\\nhears this one"),
        (Unpicklable("of a user's own"), "Unpicklable: of a user's own"),
        (KeyError(), "KeyError"),
    ]:
        failure = caught(error)
        assert failure.mistake is None
        first, *below = str(failure).splitlines()
        assert first.startswith(cause)
        assert (__file__ in first) == (not isinstance(error, SwarmError))
        assert "raise error" in "\n".join(below)
