"""Reserve ports for servers that a test starts later.

A launcher needs seconds to start. If its port were only known to be free, the kernel could meanwhile assign it to a
gloo group or an outgoing connection of a test that runs in parallel.
"""

import atexit
import socket
import sys


def reserve_port() -> int:
    """Return a port that Linux assigns to no other socket until this process ends.

    A socket that is bound but does not listen holds the port. Connections are refused until a server listens there.
    That server must set SO_REUSEADDR, as torch's store and `socket.create_server` do.
    """
    if socket.has_dualstack_ipv6():  # torch's store needs the port on all addresses of both families.
        holder = socket.socket(socket.AF_INET6)
        holder.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    else:
        holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("", 0))
    port = holder.getsockname()[1]
    if sys.platform == "linux":
        atexit.register(holder.close)
    else:
        holder.close()  # macOS does not let a server bind an address that is held.
    return port
