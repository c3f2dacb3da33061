"""Checks documents with a stock JSON Schema validator.

Reads `{"schema": ..., "documents": [...]}`, and prints the list of errors of each document.
"""
import json
import sys

from jsonschema import Draft7Validator

job = json.load(sys.stdin)
Draft7Validator.check_schema(job["schema"])
validator = Draft7Validator(job["schema"])
json.dump([[f"{it.json_path}: {it.message}" for it in validator.iter_errors(one)] for one in job["documents"]], sys.stdout)
