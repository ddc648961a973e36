"""Runs its arguments on a terminal, as ``ssh -tt`` does, and never ends that terminal's input."""

import os
import pty
import select
import sys


def main():
    child, terminal = pty.fork()
    if not child:
        os.execvp(sys.argv[1], sys.argv[1:])
    os.set_blocking(terminal, False)
    sources = [0, terminal]
    pending = b""
    while True:
        readable, writable, _ = select.select(sources, [terminal] if pending else [], [])
        if 0 in readable:
            data = os.read(0, 4096)
            pending += data
            if not data:
                sources.remove(0)
        if b"\n~." in pending:
            sys.exit("closed by the escape sequence")
        if writable:
            pending = pending[os.write(terminal, pending) :]
        if terminal in readable:
            try:
                os.write(1, os.read(terminal, 4096))
            except OSError:
                sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


if __name__ == "__main__":
    main()
