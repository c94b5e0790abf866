"""An order is shipped by the worker."""

from django.db import models


class Order(models.Model):
    shipped = models.BooleanField(default=False)

    def __str__(self) -> str:
        return f"order {self.pk}"
