"""Run the `trilith` command with `python -m trilith`."""

from trilith.cli import main

if __name__ == "__main__":
    main()
