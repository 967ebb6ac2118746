"""The words that `ritornello run` uses for its work. An app of handlers has no runs or steps."""


class _Wording:
    has_functions = True  # until the app is imported

    @property
    def run(self) -> str:
        return "run" if self.has_functions else "session"

    @property
    def runs(self) -> str:
        return f"{self.run}s"

    @property
    def steps(self) -> str:
        return "steps" if self.has_functions else "handlers"


wording = _Wording()
