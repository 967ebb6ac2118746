"""Creates the table of the outbox."""

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    operations = (
        migrations.CreateModel(
            name="OutboxRow",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("uid", models.CharField(max_length=32, unique=True)),
                ("function", models.CharField(max_length=100)),
                ("lane", models.CharField(max_length=32)),
                ("created_ms", models.BigIntegerField()),
                ("start", models.TextField()),
                ("error", models.TextField(null=True)),
                ("retry_ms", models.BigIntegerField(db_index=True, null=True)),
            ],
            options={"db_table": "ritornello_outbox", "default_permissions": ()},
        ),
    )
