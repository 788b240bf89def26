"""The model that the guide's tasks use."""

from django.db import models


class Order(models.Model):  # type: ignore[misc]
    customer = models.TextField()
