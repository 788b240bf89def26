"""The settings of a Django project, which tests/e2e/test_django_tasks.py completes from docs/guides/django.md."""
