# /// script
# dependencies = ["django>=5.2,<6", "celery[redis]", "gunicorn", "psycopg[binary]"]
# ///
"""Django's settings, and the shop's commands: `site`, `worker` and `migrate`."""

import os
import sys
import time
from urllib.parse import quote

_HOST, _PORT = os.environ["DATABASE"].split(":")

SECRET_KEY = os.environ["SHOP_SIGNING_KEY"]
ALLOWED_HOSTS = ["shop.test"]
INSTALLED_APPS = ["orders"]
MIDDLEWARE = ["django.middleware.common.CommonMiddleware"]
ROOT_URLCONF = "orders.views"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "postgres",
        "USER": "shop",
        "PASSWORD": os.environ["SHOP_DATABASE"],
        "HOST": _HOST,
        "PORT": _PORT,
    }
}
BROKER_URL = f"redis://:{quote(os.environ['SHOP_REDIS'], safe='')}@{os.environ['BROKER']}"


def migrate() -> None:
    """The first `apply` starts the database at the same time, so this waits for it."""
    import django
    from django.core.management import call_command
    from django.db import OperationalError, connection

    django.setup()
    for _ in range(120):
        try:
            connection.ensure_connection()
            break
        except OperationalError:
            time.sleep(1)
    call_command("migrate")


if __name__ == "__main__":
    os.environ["DJANGO_SETTINGS_MODULE"] = "shop"
    match sys.argv[1]:
        case "migrate":
            migrate()
        case "site":
            address = f"{os.environ['RAFTOS_TASK_ADDRESS']}:{os.environ['PORT']}"
            application = "django.core.wsgi:get_wsgi_application()"
            os.execvp("gunicorn", ["gunicorn", "--bind", address, "--threads", "4", application])  # noqa: S606
        case "worker":
            os.execvp("celery", ["celery", "--app", "orders.tasks", "worker", "--concurrency", "2"])  # noqa: S606
