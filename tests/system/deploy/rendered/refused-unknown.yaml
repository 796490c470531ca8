# By Helm from the chart with the digest 2ffad2df8671c84503b0403204e70b5a08d9e60c39af81d82737cf2a279e6b36
# Error: values don't meet the specifications of the schema(s) in the following chart(s):
# distlog:
# - at '': additional properties 'replica' not allowed
