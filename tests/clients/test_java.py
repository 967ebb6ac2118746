"""A Java client that OpenAPI Generator makes from a server's document works with that server."""

from importlib import resources
from pathlib import Path

import pytest

from tests.api.servers import in_a_thread, server
from tests.clients.tools import run

pytestmark = pytest.mark.needs("javac")

PROGRAM = Path(__file__).with_name("Program.java")
# The generator's jar also has the libraries that the client needs, except this annotation.
GENERATED = """\
package javax.annotation;
public @interface Generated {
  String[] value();
  String date() default "";
  String comments() default "";
}
"""
OPTIONS = {
    "--generator-name": "java",
    "--library": "native",
    "--additional-properties": "openApiNullable=false,useSingleRequestParameter=true",
    "--parameter-name-mappings": "wait=waitFor",  # Java has a method `wait`
    "--global-property": "apis,models,supportingFiles,apiTests=false,modelTests=false,"
    "apiDocs=false,modelDocs=false",
}
QUICK = "-XX:TieredStopAtLevel=1"  # compile less of these short programs


def test_a_generated_client_works(tmp_path: Path) -> None:
    jar = str(resources.files("openapi_generator_cli") / "openapi-generator.jar")
    source, classes = tmp_path / "client", tmp_path / "classes"
    annotation = tmp_path / "Generated.java"
    annotation.write_text(GENERATED)
    with in_a_thread(server(tmp_path / "data")) as running:
        options = [word for option in OPTIONS.items() for word in option]
        document = f"{running.url}/openapi.json"
        run("java", QUICK, "-jar", jar, "generate", "-i", document, "-o", source, *options)
        files = [annotation, PROGRAM, *source.glob("src/main/**/*.java")]
        run("javac", f"-J{QUICK}", "-nowarn", "-proc:none", "-cp", jar, "-d", classes, *files)
        run("java", QUICK, "-cp", f"{classes}:{jar}", "Program", running.url)
