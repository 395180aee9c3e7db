"""`python -m bbq_client.tasks` is `bbq-worker`."""

from .command import main

if __name__ == "__main__":
    main()
