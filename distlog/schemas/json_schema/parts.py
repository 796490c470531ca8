"""A subschema together with its draft and the base of its `$ref`."""

from dataclasses import dataclass, field
from typing import Any

import jsonschema
from referencing import jsonschema as drafts

# The validator of each draft, and its rules for references.
# A schema that names no draft gets the first draft in which it is valid.
DRAFTS: dict[Any, Any] = {
    jsonschema.Draft202012Validator: drafts.DRAFT202012,
    jsonschema.Draft201909Validator: drafts.DRAFT201909,
    jsonschema.Draft7Validator: drafts.DRAFT7,
    jsonschema.Draft6Validator: drafts.DRAFT6,
    jsonschema.Draft4Validator: drafts.DRAFT4,
}
# In these drafts `$ref` hides the keywords beside it.
OLD_DRAFTS = tuple(DRAFTS)[2:]


@dataclass(frozen=True, slots=True, eq=False)
class Part:
    """A subschema.  `true` has no keywords, and `false` is `{"not": {}}`."""

    schema: Any
    # The validator of the whole schema in this part's draft, and the resolver of the `referencing`
    # library.
    validator: Any
    resolver: Any
    # The keywords of `schema` that constrain values in this draft.
    keywords: dict[str, Any] = field(init=False)

    def __post_init__(self) -> None:
        schema = self.schema
        if isinstance(schema, bool):
            keywords = {} if schema else {"not": True}
        elif "$ref" in schema and isinstance(self.validator, OLD_DRAFTS):
            keywords = {"$ref": schema["$ref"]}
        else:
            keywords = {k: v for k, v in schema.items() if k in self.validator.VALIDATORS}
        object.__setattr__(self, "keywords", keywords)

    def child(self, schema: Any) -> Part:
        """Return a subschema of this part."""
        if isinstance(schema, bool):
            return Part(schema, self.validator, self.resolver)
        resource = DRAFTS[type(self.validator)].create_resource(schema)
        return self._with(schema, self.resolver.in_subresource(resource))

    def target(self) -> Part:
        """Return the schema that `$ref` names."""
        found = self.resolver.lookup(self.keywords["$ref"])
        return self._with(found.contents, found.resolver)

    def _with(self, schema: Any, resolver: Any) -> Part:
        names_draft = isinstance(schema, dict) and "$schema" in schema
        validator = self.validator.evolve(schema=schema) if names_draft else self.validator
        return Part(schema, validator, resolver)

    def accepts(self, value: Any) -> bool:
        """Return whether a value is valid."""
        errors = self.validator.descend(value, self.schema, resolver=self.resolver)
        return next(errors, None) is None
