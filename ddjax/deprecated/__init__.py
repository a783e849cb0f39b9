"""Backward compatibility: names, parameters and fields from earlier releases of ddjax.

They still work, but emit a `DeprecationWarning` that names their replacement.

Any subpackage of ddjax may import this package, so this package imports none of them. The module `imports` resolves
deprecated names. Functions and classes declare their deprecated parameters and fields with the decorators in the module
`calls`.
"""

from ddjax.deprecated import imports

imports.install()
