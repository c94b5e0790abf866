"""Creates the table of orders."""

from django.db import migrations, models


class Migration(migrations.Migration):
    operations = [  # noqa: RUF012 - Django needs a list
        migrations.CreateModel(
            "Order",
            [("id", models.BigAutoField(primary_key=True)), ("shipped", models.BooleanField(default=False))],
        ),
    ]
