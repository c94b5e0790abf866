"""The worker's jobs."""

import time

from celery import Celery
from django.apps import apps
from django.conf import settings

app = Celery("shop", broker=settings.BROKER_URL)


@app.task
def ship(order: int) -> None:
    time.sleep(1)
    apps.get_model("orders.Order").objects.filter(id=order).update(shipped=True)
