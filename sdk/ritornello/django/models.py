"""The table of the outbox. `ritornello.outbox.rows` explains its columns."""

from django.db import models

from ritornello.outbox.rows import TABLE


class OutboxRow(models.Model):
    """A run that is committed, and not started yet."""

    id = models.BigAutoField(primary_key=True)
    uid = models.CharField(max_length=32, unique=True)
    function = models.CharField(max_length=100)
    lane = models.CharField(max_length=32)
    created_ms = models.BigIntegerField()
    start = models.TextField()
    error = models.TextField(null=True)  # noqa: DJ001 - the same table as with SQLAlchemy
    retry_ms = models.BigIntegerField(null=True, db_index=True)

    class Meta:
        db_table = TABLE
        default_permissions = ()

    def __str__(self) -> str:
        return f"{self.function} {self.uid}"
