"""The state that a joiner gets from the members of a run.

First come the model and the optimizer's moments. Each member sends a share of them, as they are between two of its
steps, from a thread, while the training goes on. The small state comes at the step at which the joiner comes in:
counters, hyperparameters and learning rates, and the state of what the user hands over, such as a scheduler.
"""

from __future__ import annotations

import base64
import io
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from concurrent.futures import TimeoutError as TooLate
from functools import partial
from typing import Any, Protocol, TypeAlias

import torch
from torch import Tensor, nn

from decent_opt.errors import ConfigError
from decent_opt.islands.connections import MembersChanging
from decent_opt.islands.inbox import Channel, Gone
from decent_opt.islands.island import Island, StateRequest
from decent_opt.islands.link import STATE
from decent_opt.islands.serialization import deserialize, serialize
from decent_opt.islands.views import View
from decent_opt.state.optimizer_state import OF_ROUNDS

CHUNK = 4_000_000  # bytes of a frame; other messages are sent between two frames
State: TypeAlias = dict[str, dict[Any, Any]]
"""{"model": name -> tensor, "optimizer": index of the parameter -> entries}"""


def share_of(model: nn.Module, optimizer: torch.optim.Optimizer, share: int, shares: int) -> State:
    """Every n-th tensor of the model, and the moments of every n-th parameter, for n shares."""
    saved = optimizer.state_dict()["state"]
    moments = {
        place: {key: value for key, value in saved[place].items() if key not in OF_ROUNDS}
        for place in sorted(saved)[share::shares]
    }
    return {"model": dict(list(model.state_dict().items())[share::shares]), "optimizer": moments}


def send_state(island: Island, request: StateRequest, state: Mapping[str, Any]) -> None:
    """Send a joiner the share that it has asked for. The tensors may change when this has returned."""
    text, tensors = serialize(state)
    layouts = [(tuple(tensor.shape), tensor.dtype) for tensor in tensors]
    head = serialize((text, layouts))[0].encode()

    def send(body: bytes | Tensor) -> Future[None]:
        return island.connections.send(request.joiner, STATE, request.share, body)

    send(head)
    for tensor in tensors:
        for chunk in _bytes_of(tensor.to("cpu", copy=True).contiguous()).split(CHUNK) if tensor.numel() else ():
            send(chunk)


def receive_state(island: Island, view: View, progress: Callable[[int], object]) -> State:
    """Ask each member for a share of the state; where one is lost meanwhile, ask another for its share.

    Args:
        progress: called with the bytes of each frame.

    Raises:
        MembersChanging: no member is left.
    """
    givers, state = list(view.names), State(model={}, optimizer={})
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
        for chunk in _bytes_of(tensor).split(CHUNK) if tensor.numel() else ():
            chunk.copy_(torch.frombuffer(frame(), dtype=torch.uint8))
        tensors.append(tensor)
    state: State = deserialize(text, tensors)
    return state


def _bytes_of(tensor: Tensor) -> Tensor:
    return tensor.view(-1).view(torch.uint8)


class HasState(Protocol):
    """A scheduler, a sampler that knows its place in the data, a counter of one's own."""

    def state_dict(self) -> dict[str, Any]: ...
    def load_state_dict(self, state_dict: dict[str, Any], /) -> object: ...


class SmallState:
    """The entries of an optimizer's groups, and the state of what the user hands over.

    Args:
        optimizer: has the groups.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self._extra, self._received = dict[str, HasState](), dict[str, Any]()

    def hand_over(self, extra: Mapping[str, HasState]) -> None:
        """Send the state of these to joiners. If this island is one, load the state that it has received for them.

        Raises:
            ConfigError: one has no state, or a state that cannot be sent.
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
        """The state as an item for `transport.gather`."""
        groups = [
            {key: _number(value) for key, value in group.items() if key not in ("params", "param_names")}
            for group in self._optimizer.param_groups
        ]
        # Received states that nothing has loaded yet are for the other ranks of this island, too.
        return groups, _packed({**self._received, **{name: one.state_dict() for name, one in self._extra.items()}})

    def take(self, packed: Any) -> None:
        """Load what `pack` made on another island."""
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
    """A learning rate may be a tensor."""
    return value.item() if isinstance(value, Tensor) else value


def _packed(extra: Mapping[str, Any]) -> str:
    """State dicts as text.

    Raises:
        ConfigError: it cannot be loaded without running code.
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
