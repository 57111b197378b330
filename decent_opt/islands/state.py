"""Transfer the state of a run from its members to a joiner.

The model and the optimizer's moments come first. Each member copies a share of them between two steps, and sends it
from a thread while training continues. The small state follows at the step at which the joiner is admitted: counters,
hyperparameters, learning rates, and the state of the objects passed to `hand_over`, such as a scheduler.
"""

from __future__ import annotations

import base64
import io
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from concurrent.futures import TimeoutError as TooLate
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from decent_opt.errors import ConfigError
from decent_opt.islands.connections import Channel, Gone, MembersChanging
from decent_opt.islands.island import Island, StateRequest
from decent_opt.islands.link import STATE
from decent_opt.islands.serialization import deserialize, serialize
from decent_opt.islands.views import View
from decent_opt.local_steps.state.optimizer_state import OF_ROUNDS, HasState
from decent_opt.replica.bucket import bytes_of

CHUNK = 4_000_000  # bytes per frame, so that other messages can be sent in between
type State = dict[str, dict[Any, Any]]
"""{"model": name -> tensor, "optimizer": index of the parameter -> entries}"""


def share_of(model: nn.Module, optimizer: torch.optim.Optimizer, share: int, shares: int) -> State:
    """Return one of n shares of the state: every n-th model tensor, and the moments of every n-th parameter."""
    saved = optimizer.state_dict()["state"]
    moments = {
        place: {key: value for key, value in saved[place].items() if key not in OF_ROUNDS}
        for place in sorted(saved)[share::shares]
    }
    return {"model": dict(list(model.state_dict().items())[share::shares]), "optimizer": moments}


def send_state(island: Island, request: StateRequest, state: Mapping[str, Any]) -> None:
    """Send a joiner the share that it requested. The tensors may be modified once this returns."""
    text, tensors = serialize(state)
    layouts = [(tuple(tensor.shape), tensor.dtype) for tensor in tensors]
    head = serialize((text, layouts))[0].encode()

    def send(body: bytes | Tensor) -> Future[None]:
        return island.connections.send(request.joiner, STATE, request.share, body)

    send(head)
    for tensor in tensors:
        for chunk in bytes_of(tensor.to("cpu", copy=True)).split(CHUNK) if tensor.numel() else ():
            send(chunk)


def receive_state(island: Island, view: View, progress: Callable[[int], object]) -> State:
    """Request a share of the state from each member. If a member is lost, request its share from another.

    Args:
        progress: Called with the size in bytes of each frame.

    Raises:
        MembersChanging: If no member is left.
    """
    givers = list(view.names)
    state: State = {"model": {}, "optimizer": {}}
    shares = len(givers)
    open_shares = dict(enumerate(givers))
    for share, giver in open_shares.items():
        island.connections.say(giver, {"kind": "ask", "share": share, "shares": shares})
    while open_shares:
        share, giver = next(iter(open_shares.items()))
        try:
            part = _receive(partial(_next, island, Channel(share, STATE, giver), progress))
        except (Gone, TooLate):
            givers = [name for name in givers if name != giver]
            if not givers:
                raise MembersChanging("all islands that were sending the run's state are gone") from None
            open_shares[share] = givers[share % len(givers)]
            island.connections.say(open_shares[share], {"kind": "ask", "share": share, "shares": shares})
            continue
        del open_shares[share]
        for kind, entries in part.items():
            state[kind].update(entries)
    return state


def _next(island: Island, place: Channel, progress: Callable[[int], object]) -> bytearray:
    body = island.connections.inbox.ask(place).result(2 * island.timeout)  # a member answers between two of its steps
    progress(len(body))
    return body


def _receive(frame: Callable[[], bytearray]) -> State:
    text, layouts = deserialize(frame().decode(), [])
    tensors = []
    for shape, dtype in layouts:
        tensor = torch.empty(shape, dtype=dtype)
        for chunk in bytes_of(tensor).split(CHUNK) if tensor.numel() else ():
            chunk.copy_(torch.frombuffer(frame(), dtype=torch.uint8))
        tensors.append(tensor)
    state: State = deserialize(text, tensors)
    return state


class SmallState:
    """The entries of an optimizer's parameter groups, and the state of the objects passed to `hand_over`."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self._extra, self._received = dict[str, HasState](), dict[str, Any]()

    def hand_over(self, extra: Mapping[str, HasState]) -> None:
        """Register objects whose state is sent to joiners. On a joiner, load the state received for them.

        Raises:
            ConfigError: If an object has no state, or a state that cannot be sent.
        """
        for name, one in extra.items():
            if not hasattr(one, "state_dict") or not hasattr(one, "load_state_dict"):
                raise ConfigError(
                    f"{name} must have state_dict() and load_state_dict() methods, got {type(one).__name__}"
                )
            _packed({name: one.state_dict()})  # raises here, and not when a joiner asks
            self._extra[name] = one
        self._load_received()

    def pack(self) -> tuple[list[dict[str, Any]], str]:
        """Return the state as an item for `transport.gather`."""
        groups = [
            {key: _number(value) for key, value in group.items() if key not in ("params", "param_names")}
            for group in self._optimizer.param_groups
        ]
        # Received states that nothing has loaded yet are for the other ranks of this island, too.
        return groups, _packed({**self._received, **{name: one.state_dict() for name, one in self._extra.items()}})

    def take(self, packed: Any) -> None:
        """Load the state that `pack` returned on another island or rank."""
        groups, extra = packed
        for group, saved in zip(self._optimizer.param_groups, groups, strict=True):
            for key, value in saved.items():
                if isinstance(group.get(key), Tensor):
                    group[key].fill_(value)
                else:
                    group[key] = value
        self._received = torch.load(io.BytesIO(base64.b64decode(extra)), weights_only=True)
        self._load_received()

    def _load_received(self) -> None:
        for name in self._extra.keys() & self._received.keys():
            self._extra[name].load_state_dict(self._received.pop(name))


def _number(value: Any) -> Any:
    """Convert a tensor, such as a learning rate, to a Python number, and return other values unchanged."""
    return value.item() if isinstance(value, Tensor) else value


def _packed(extra: Mapping[str, Any]) -> str:
    """Serialize state dicts as base64 text.

    Raises:
        ConfigError: If they cannot be loaded without running code.
    """
    buffer = io.BytesIO()
    torch.save(dict(extra), buffer)
    try:
        torch.load(io.BytesIO(buffer.getvalue()), weights_only=True)
    except Exception as error:
        raise ConfigError(
            f"The state of {next(iter(extra), 'extra')} must contain only numbers, strings, None, tensors, and lists "
            f"and dicts of these, got a value that cannot be loaded without running code: {str(error).splitlines()[0]}"
        ) from None
    return base64.b64encode(buffer.getvalue()).decode()
