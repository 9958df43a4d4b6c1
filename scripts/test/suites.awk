# Prints the seconds of each suite in a JUnit report of nextest, the slowest first. A suite is a crate, or a module of
# the test programs `system`, `serve` and `sim`. Tests run side by side, so the seconds add up to more than the run took.

function attribute(name) {
  match($0, " " name "=\"[^\"]*")
  return substr($0, RSTART + length(name) + 3, RLENGTH - length(name) - 3)
}

/^ *<testcase / {
  split(attribute("classname"), program, "::")
  split(attribute("name"), path, "::")
  suite = program[2] ~ /^(system|serve|sim)$/ ? program[2] " " path[1] : program[1]
  seconds[suite] += attribute("time")
  tests[suite]++
}

END {
  print "seconds  tests  suite"
  fflush()
  for (suite in seconds) printf "%7.1f  %5d  %s\n", seconds[suite], tests[suite], suite | "sort -rn"
  close("sort -rn")
}
