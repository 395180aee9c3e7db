"""What the tests of the commands in deploy/README.md share."""

import os

from pages import STRICT_BASH, Shell

BINARY = os.environ.get("BBQ_BINARY")
TIMEOUT = 300


def bash(directory, *prefix):
    """A shell in `directory`, or through `prefix` on another machine."""
    return Shell(directory, interpreter=(*prefix, *STRICT_BASH), timeout=TIMEOUT)


def list_sqs_queues(url, create_key, curl="curl"):
    """A script that calls the SQS endpoint with the key that the command `create_key` prints."""
    return f"""export $({create_key})
        {curl} -fsS --aws-sigv4 aws:amz:us-east-1:sqs -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" -d Action=ListQueues {url}/"""


def log_in(print_address, curl="curl"):
    """A script that logs in to the web page, as its JavaScript does. A debug build lacks the page's own files."""
    return f"""address=$({print_address}); page=${{address%/#*}}
        {curl} -fsS -X POST -H "Origin: $page" --oauth2-bearer "${{address#*code=}}" "$page/login" """
